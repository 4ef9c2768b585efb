// Prints the messages from a stream. Usage: paho_go_worker PORT SUBSCRIPTION clean|persistent CLIENT_ID.
package main

import (
	"fmt"
	"log"
	"os"

	mqtt "github.com/eclipse/paho.mqtt.golang"
)

func show(_ mqtt.Client, message mqtt.Message) {
	fmt.Printf("%s %s\n", message.Topic(), message.Payload())
}

func must(token mqtt.Token) {
	if token.Wait(); token.Error() != nil {
		log.Fatal(token.Error())
	}
}

func main() {
	port, subscription, session, id := os.Args[1], os.Args[2], os.Args[3], os.Args[4]
	options := mqtt.NewClientOptions().AddBroker("tcp://127.0.0.1:" + port)
	client := mqtt.NewClient(options.SetClientID(id).SetCleanSession(session == "clean"))
	// A resumed session can get messages before Subscribe.
	client.AddRoute(subscription, show)
	must(client.Connect())
	must(client.Subscribe(subscription, 1, nil))
	select {}
}

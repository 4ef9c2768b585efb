// Prints the messages from a stream. Usage: Worker PORT SUBSCRIPTION clean|persistent CLIENT_ID.

import com.hivemq.client.mqtt.datatypes.MqttQos;
import com.hivemq.client.mqtt.mqtt5.Mqtt5Client;

void main(String[] args) throws InterruptedException {
    var isClean = args[2].equals("clean");
    var client = Mqtt5Client.builder()
            .serverHost("127.0.0.1")
            .serverPort(Integer.parseInt(args[0]))
            .identifier(args[3])
            .buildAsync();
    // A resumed session can get messages before SUBSCRIBE, so the callback comes before the connection.
    var subscribed = client.subscribeWith()
            .topicFilter(args[1])
            .qos(MqttQos.AT_LEAST_ONCE)
            .callback(message -> IO.println(
                    message.getTopic() + " " + new String(message.getPayloadAsBytes(), StandardCharsets.UTF_8)))
            .send();
    client.connectWith().cleanStart(isClean).sessionExpiryInterval(isClean ? 0 : 3600).send().join();
    subscribed.join();
    Thread.currentThread().join();
}

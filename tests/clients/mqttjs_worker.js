// Prints the topics of messages from a stream. Usage: mqttjs_worker.js PORT SUBSCRIPTION clean|persistent COUNT.

const mqtt = require("mqtt");

const [port, subscription, session, count] = process.argv.slice(2);
const client = mqtt.connect(`mqtt://127.0.0.1:${port}`, { clientId: "js", clean: session === "clean" });
let left = Number(count);
client.on("connect", () => client.subscribe(subscription, { qos: 1 }));
client.on("message", (topic) => {
  console.log(topic);
  if (--left === 0) client.end();
});

// Connects devices with MQTT.js's default settings, and prints their messages. Usage: mqttjs_devices.js PORT COUNT.

const mqtt = require("mqtt");

const [port, count] = process.argv.slice(2);
for (let device = 0; device < Number(count); device++) {
  const client = mqtt.connect(`mqtt://127.0.0.1:${port}`);
  client.once("connect", () => client.subscribe("step"));
  client.on("message", (_, payload) => console.log(`${device} got ${payload}`));
  client.on("error", (error) => {
    console.log(`${device}: ${error.message}`);
    // A numeric code comes from CONNACK, after which this client never reconnects.
    if (typeof error.code === "number") process.exit(1);
  });
}

// Lets flows.json print the messages from a stream. Node-RED opens no port, and connects only to the broker.

module.exports = {
  httpAdminRoot: false,
  httpNodeRoot: false,
  telemetry: { enabled: false, updateNotification: false },
  functionGlobalContext: { print: (message) => console.log(`${message.topic} ${message.payload}`) },
};

"""Prints the topics of messages from a stream. Usage: paho_worker.py PORT SUBSCRIPTION clean|persistent COUNT."""

import queue
import sys

import paho.mqtt.client as mqtt
from paho.mqtt.enums import CallbackAPIVersion

port, subscription, session, count = sys.argv[1:]
topics: queue.Queue[str] = queue.Queue()
client = mqtt.Client(CallbackAPIVersion.VERSION2, "paho", clean_session=session == "clean")
client.on_connect = lambda c, u, flags, reason, p: c.subscribe(subscription, qos=1)
client.on_message = lambda c, u, message: topics.put(message.topic)
client.connect("127.0.0.1", int(port))
client.loop_start()
for _ in range(int(count)):
    print(topics.get())
client.disconnect()

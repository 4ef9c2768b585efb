"""Connects devices with Paho's default settings, and prints their messages. Usage: paho_devices.py PORT COUNT."""

import queue
import sys

import paho.mqtt.client as mqtt
from paho.mqtt.enums import CallbackAPIVersion

port, count = sys.argv[1:]
lines: queue.Queue[str] = queue.Queue()
for device in range(int(count)):
    client = mqtt.Client(CallbackAPIVersion.VERSION2, userdata=device)
    client.on_connect = lambda c, u, flags, reason, p: c.subscribe("step")
    client.on_message = lambda c, u, message: lines.put(f"{u} got {message.payload.decode()}")
    client.connect("127.0.0.1", int(port))
    client.loop_start()
while True:
    print(lines.get(), flush=True)

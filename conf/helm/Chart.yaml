apiVersion: v2
name: hermod
description: A cluster of Hermod nodes, a broker for MQTT
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.25.0-0"

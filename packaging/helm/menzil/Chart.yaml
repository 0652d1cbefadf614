apiVersion: v2
name: menzil
description: A message broker for AMQP, MQTT and streams, as one node or a cluster of three
type: application
version: 0.4.0
appVersion: 0.4.0

apiVersion: v2
name: busbar
description: An event broker on a Raft-replicated log, for gRPC, Kafka and HTTP clients
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.27.0-0"

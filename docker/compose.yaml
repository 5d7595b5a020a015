# Three nodes on their own network, with data in named volumes.
#   make image && docker compose -f docker/compose.yaml up --detach
#   docker compose -f docker/compose.yaml exec node1 busbar cluster status
# The addresses are fixed so that clients in containers and on this host can reach each node's advertised address:
#   busbar cluster status --server 172.29.74.11:7400
x-node: &node
  image: ${BUSBAR_IMAGE:-busbar:dev}
  restart: on-failure
  stop_grace_period: 30s
  healthcheck:
    test: ["CMD", "/usr/bin/busbar", "health"]
    interval: 2s
    timeout: 3s
    retries: 5
    start_period: 20s

x-cluster: &cluster
  BUSBAR_CLUSTER__NAME: compose
  BUSBAR_CLUSTER__INITIAL_NODES: >-
    1=172.29.74.11:7400/172.29.74.11:7500,
    2=172.29.74.12:7400/172.29.74.12:7500,
    3=172.29.74.13:7400/172.29.74.13:7500

services:
  node1:
    <<: *node
    hostname: node1
    environment:
      <<: *cluster
      BUSBAR_NODE__ID: 1
      BUSBAR_LISTEN__ADVERTISE: 172.29.74.11:7400
      BUSBAR_LISTEN__ADVERTISE_PEER: 172.29.74.11:7500
    volumes: ["data1:/var/lib/busbar"]
    networks: {cluster: {ipv4_address: 172.29.74.11}}
  node2:
    <<: *node
    hostname: node2
    environment:
      <<: *cluster
      BUSBAR_NODE__ID: 2
      BUSBAR_LISTEN__ADVERTISE: 172.29.74.12:7400
      BUSBAR_LISTEN__ADVERTISE_PEER: 172.29.74.12:7500
    volumes: ["data2:/var/lib/busbar"]
    networks: {cluster: {ipv4_address: 172.29.74.12}}
  node3:
    <<: *node
    hostname: node3
    environment:
      <<: *cluster
      BUSBAR_NODE__ID: 3
      BUSBAR_LISTEN__ADVERTISE: 172.29.74.13:7400
      BUSBAR_LISTEN__ADVERTISE_PEER: 172.29.74.13:7500
    volumes: ["data3:/var/lib/busbar"]
    networks: {cluster: {ipv4_address: 172.29.74.13}}

networks:
  cluster:
    ipam:
      config: [{subnet: 172.29.74.0/24}]

volumes:
  data1:
  data2:
  data3:

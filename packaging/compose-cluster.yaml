# Three nodes that form a cluster by themselves; see docs/guides/clustering.md.
#   export MENZIL_DEFAULT_PASS=... MENZIL_CLUSTER_SECRET=$(openssl rand -hex 32)
#   docker compose -f packaging/compose-cluster.yaml up -d
name: menzil-cluster

x-node: &node
  image: menzil
  pull_policy: never
  healthcheck:
    test: [CMD, menzil, ctl, ping]
    interval: 5s
    start_period: 5m
  read_only: true
  tmpfs: /tmp
  restart: unless-stopped
  stop_grace_period: 1m

x-environment: &environment
  # The first peer founds the cluster once the others run, so no node may wait for another's health.
  MENZIL_CLUSTER_PEERS: menzil1:25672,menzil2:25672,menzil3:25672
  MENZIL_CLUSTER_SECRET: ${MENZIL_CLUSTER_SECRET:?set a secret of at least 16 characters}
  # These apply only when the cluster is founded.
  MENZIL_DEFAULT_USER: app
  MENZIL_DEFAULT_PASS: ${MENZIL_DEFAULT_PASS:?set the password of the first user}

services:
  menzil1:
    <<: *node
    build: ..
    environment:
      <<: *environment
      MENZIL_CLUSTER: menzil1:25672
    ports:
      - 127.0.0.1:5672:5672 # AMQP
      - 127.0.0.1:1883:1883 # MQTT
      - 127.0.0.1:15672:15672 # HTTP API and web console
    volumes:
      - data1:/var/lib/menzil
  menzil2:
    <<: *node
    environment:
      <<: *environment
      MENZIL_CLUSTER: menzil2:25672
    ports:
      - 127.0.0.1:5673:5672
      - 127.0.0.1:1884:1883
      - 127.0.0.1:15673:15672
    volumes:
      - data2:/var/lib/menzil
  menzil3:
    <<: *node
    environment:
      <<: *environment
      MENZIL_CLUSTER: menzil3:25672
    ports:
      - 127.0.0.1:5674:5672
      - 127.0.0.1:1885:1883
      - 127.0.0.1:15674:15672
    volumes:
      - data3:/var/lib/menzil

volumes:
  data1:
  data2:
  data3:

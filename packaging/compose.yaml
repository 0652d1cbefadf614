# MENZIL_DEFAULT_PASS=... docker compose -f packaging/compose.yaml up -d
name: menzil
services:
  menzil:
    build: ..
    image: menzil
    environment:
      # These apply only to an empty data directory.
      MENZIL_DEFAULT_USER: app
      MENZIL_DEFAULT_PASS: ${MENZIL_DEFAULT_PASS:?set the password of the first user}
    ports:
      - 127.0.0.1:5672:5672 # AMQP
      - 127.0.0.1:1883:1883 # MQTT
      - 127.0.0.1:15672:15672 # HTTP API and web console
    volumes:
      - data:/var/lib/menzil
    healthcheck:
      test: [CMD, menzil, ctl, ping]
      interval: 5s
      start_period: 5m
    read_only: true
    tmpfs: /tmp
    restart: unless-stopped
    stop_grace_period: 1m
volumes:
  data:

#!/bin/sh
# A deployment may replace this file. The programs `rabbitmq-server` and `mosquitto` do not depend on it.
exec /usr/local/lib/menzil/entrypoint "$@"

# See docs/guides/installation.md.
FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked -p menzil && strip target/release/menzil

FROM debian:bookworm-slim
RUN useradd --uid 10001 --user-group --home-dir /var/lib/menzil --shell /usr/sbin/nologin menzil \
    && install -d -o menzil -g menzil -m 0700 /var/lib/menzil \
    && ln -s menzil /usr/local/bin/rabbitmqctl \
    && ln -s menzil /usr/local/bin/rabbitmq-diagnostics
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /src/target/release/menzil /usr/local/bin/
USER 10001
ENV MENZIL_DATA_DIR=/var/lib/menzil \
    MENZIL_AMQP=0.0.0.0:5672 \
    MENZIL_MQTT=0.0.0.0:1883 \
    MENZIL_HTTP=0.0.0.0:15672 \
    MENZIL_METRICS=0.0.0.0:15692
VOLUME /var/lib/menzil
EXPOSE 5672 1883 15672 15692
HEALTHCHECK --start-period=5m CMD ["menzil", "ctl", "ping"]
ENTRYPOINT ["menzil"]
CMD ["server"]

# See docs/guides/installation.md.
FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked -p menzil --features auth-ldap,auth-http,otlp && strip target/release/menzil

FROM debian:bookworm-slim
COPY packaging/image /tmp/image
RUN useradd --uid 10001 --user-group --home-dir /var/lib/menzil --shell /usr/sbin/nologin menzil \
    && sh /tmp/image/install \
    && rm -r /tmp/image
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /src/target/release/menzil /usr/local/bin/
USER 10001
# /dev/shm is writable for every user, even if the root file system is read-only.
ENV MENZIL_DEFAULTS=/usr/local/lib/menzil/defaults.toml \
    MENZIL_SOCKET_LINK=/dev/shm/menzil.sock
VOLUME /var/lib/menzil
EXPOSE 5672 1883 5552 15672 15692
HEALTHCHECK --start-period=5m CMD ["menzil", "ctl", "ping"]
ENTRYPOINT ["docker-entrypoint.sh"]

# See docs/guides/containers.md. Podman needs `--format docker`, or it drops HEALTHCHECK.
ARG BASE=debian:bookworm-slim
# The stage `files` runs commands in this image, so it must be one that the building machine can run.
ARG NATIVE_BASE=debian:bookworm-slim
ARG RUST=rust:1.100-bookworm

FROM ${NATIVE_BASE} AS files
RUN [ -e /etc/ssl/certs/ca-certificates.crt ] \
    || { apt-get update && apt-get install -y --no-install-recommends ca-certificates; }
COPY packaging/image /image
RUN mkdir /out \
    && cp --parents /etc/passwd /etc/group /etc/ssl/certs/ca-certificates.crt /usr/share/doc/ca-certificates/copyright /out \
    && sh /image/install /out

FROM ${BASE} AS common
COPY --from=files /out/ /
COPY LICENSE-APACHE LICENSE-MIT /usr/share/doc/menzil/
ARG MENZIL_COMMIT
LABEL org.opencontainers.image.title="Menzil" \
    org.opencontainers.image.description="A durable message broker that speaks AMQP, MQTT and the stream protocol" \
    org.opencontainers.image.licenses="MIT OR Apache-2.0" \
    org.opencontainers.image.version="0.4.0" \
    org.opencontainers.image.revision="${MENZIL_COMMIT}"
# /dev/shm is writable for every user, even if the root file system is read-only.
ENV MENZIL_DEFAULTS=/usr/local/lib/menzil/defaults.toml \
    MENZIL_SOCKET_LINK=/dev/shm/menzil.sock
EXPOSE 5672 1883 5552 15672 15692

# These stages only copy files, so an image for another architecture needs no emulation.
FROM common AS runtime
USER 10001
VOLUME /var/lib/menzil
HEALTHCHECK --start-period=5m CMD ["menzil", "ctl", "ping"]
ENTRYPOINT ["docker-entrypoint.sh"]

# Like the images of RabbitMQ and mosquitto, the drop-in image starts as root and has no health check.
FROM common AS drop-in-runtime
COPY packaging/image/drop-in /image
RUN /image/clients && /image/install && rm -r /image
ENV PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/opt/busybox \
    HOME=/var/lib/rabbitmq LANG=C.UTF-8 RABBITMQ_DATA_DIR=/var/lib/rabbitmq RABBITMQ_HOME=/opt/rabbitmq
VOLUME /var/lib/menzil
ENTRYPOINT ["/usr/local/lib/menzil/start"]

# These two targets take the finished binary ./menzil, and compile nothing.
FROM runtime AS prebuilt
COPY menzil /usr/local/bin/

FROM drop-in-runtime AS drop-in-prebuilt
COPY menzil /usr/local/bin/

FROM ${RUST} AS build
WORKDIR /src
COPY Cargo.toml Cargo.lock ./
COPY crates crates
ARG MENZIL_COMMIT
# Cargo compares modification times, which mean nothing if another checkout has filled the cache. So each file
# first gets the time at which the cache first saw its present content.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,id=menzil-target,target=/src/target,sharing=locked \
    find Cargo.toml Cargo.lock crates -type f | while read -r file; do \
        { cmp -s "$file" "target/sources/$file" || install -D "$file" "target/sources/$file"; } \
        && touch -r "target/sources/$file" "$file" || exit; \
    done \
    && cargo build --profile lto --locked -p menzil --features auth-ldap,auth-http,otlp \
    && strip -o /menzil target/lto/menzil

FROM drop-in-runtime AS drop-in
COPY --from=build /menzil /usr/local/bin/

FROM runtime
COPY --from=build /menzil /usr/local/bin/

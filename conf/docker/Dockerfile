# Hermod node image. Build it from the repository root:
#
#   docker build -f conf/docker/Dockerfile -t hermod --build-arg HERMOD_COMMIT="$(git rev-parse --short=10 HEAD)" .

FROM rust:1.100-bookworm AS build
ARG HERMOD_COMMIT=""
WORKDIR /src
COPY . .
# The caches keep compiled dependencies, including RocksDB, between builds. Each architecture has its own directory, so
# that images can be built in parallel.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/root/.cache/hermod \
    --mount=type=cache,target=/src/target \
    cargo build --locked --release --package hermod --bin hermod --target-dir "target/$(uname -m)" \
    && strip -o /usr/local/bin/hermod "target/$(uname -m)/release/hermod"

FROM debian:bookworm-slim
RUN useradd --system --uid 10001 --user-group --home-dir /var/lib/hermod hermod \
    && install -d -m 0700 -o hermod -g hermod /var/lib/hermod
# The node needs CA certificates to verify the services that it calls, such as webhooks.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /usr/local/bin/hermod /usr/local/bin/
COPY conf/docker/node.yml /etc/hermod/

# Kubernetes needs a numeric id to verify that the user is not root.
USER 10001:10001
VOLUME /var/lib/hermod
# MQTT, MQTT over WebSocket, HTTP, and the cluster port
EXPOSE 1883 8080 8091 8899/tcp 8899/udp
HEALTHCHECK --interval=10s --timeout=10s --start-period=60s CMD ["hermod", "health"]
ENTRYPOINT ["hermod"]
CMD ["start", "--config", "/etc/hermod/node.yml"]

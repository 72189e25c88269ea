# From the top of the repository:
#   docker build -f packaging/container/Dockerfile --build-arg CALAMUS_COMMIT=$(git rev-parse --short HEAD) -t calamus .

FROM rust:1.95-bookworm AS build
WORKDIR /source
COPY . .
ARG CALAMUS_COMMIT
RUN cargo build --profile dist --locked -p calamus-server

FROM debian:bookworm-slim
# The system's certificates are for S3.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 7001 calamus \
    && useradd --uid 7001 --gid 7001 --home-dir /var/lib/calamus --shell /usr/sbin/nologin calamus \
    && install -d -o calamus -g calamus -m 750 /var/lib/calamus /var/backups/calamus \
    && install -D -m 644 /dev/null /etc/calamus/calamus.toml
COPY --from=build /source/target/dist/calamus /usr/local/bin/
COPY packaging/container/calamus-entry packaging/host/calamus-bootstrap /usr/local/bin/

ENV CALAMUS_CONFIG=/etc/calamus/calamus.toml
ENV CALAMUS_DIR=/var/lib/calamus
ENV CALAMUS_LISTEN=0.0.0.0:7001
ENV CALAMUS_METRICS_LISTEN=0.0.0.0:9701
# By number, so that Kubernetes can tell that it is not root.
USER 7001:7001
VOLUME /var/lib/calamus
EXPOSE 7001 9701
HEALTHCHECK --interval=5s --timeout=5s --start-period=10m CMD ["calamus-entry", "ready"]
ENTRYPOINT ["calamus-entry"]

# From the top of the repository:
#   docker build -f packaging/container/Dockerfile --build-arg CALAMUS_COMMIT=$(git rev-parse --short HEAD) -t calamus .
#
# `--target etcd` gives the image for kubeadm. `packaging/release` makes both without an engine, with the settings below.

FROM rust:1.100-bookworm AS build
WORKDIR /source
COPY . .
ARG CALAMUS_COMMIT
RUN cargo build --profile dist --locked -p calamus-server -p calamus-pods

FROM debian:bookworm-slim AS files
# The system's certificates are for S3.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 7001 calamus \
    && useradd --uid 7001 --gid 7001 --home-dir /var/lib/calamus --shell /usr/sbin/nologin calamus \
    && install -d -o calamus -g calamus -m 750 /var/lib/calamus /var/backups/calamus \
    && install -D -m 644 /dev/null /etc/calamus/calamus.toml
COPY --from=build /source/target/dist/calamus /source/target/dist/calamus-pods /usr/local/bin/
COPY packaging/container/calamus-entry packaging/container/etcdctl packaging/host/calamus-bootstrap /usr/local/bin/
RUN ln -s calamus /usr/local/bin/etcd

# In place of etcd's image. kubeadm's keys and data are for root alone, and its flags say where to listen.
FROM files AS etcd
USER 0:0
CMD ["etcd"]

FROM files AS calamus
ENV CALAMUS_CONFIG=/etc/calamus/calamus.toml
ENV CALAMUS_DIR=/var/lib/calamus
ENV CALAMUS_LISTEN=0.0.0.0:7001
# By number, so that Kubernetes can tell that it is not root.
USER 7001:7001
VOLUME /var/lib/calamus
EXPOSE 7001 9701
HEALTHCHECK --interval=5s --timeout=5s --start-period=10m CMD ["calamus-entry", "ready"]
ENTRYPOINT ["calamus-entry"]

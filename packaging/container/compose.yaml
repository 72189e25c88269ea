# Three nodes on one machine, without TLS, and so on loopback only. See docs/operations/install.md.
#
#   docker compose up --build --detach
#   docker compose exec db1 calamus-bootstrap      # once
name: calamus

x-node: &node
  build:
    context: ../..
    dockerfile: packaging/container/Dockerfile
  restart: unless-stopped
  # Time to transfer leadership and write the last checkpoint.
  stop_grace_period: 2m
  ulimits:
    nofile: {soft: 65536, hard: 65536}
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-settings: &settings
  CALAMUS_JOIN: db1:7001,db2:7001,db3:7001

services:
  db1:
    <<: *node
    environment: {<<: *settings, CALAMUS_NAME: db1, CALAMUS_ADVERTISE: "db1:7001"}
    ports: ["127.0.0.1:7001:7001"]
    volumes: ["db1:/var/lib/calamus"]
  db2:
    <<: *node
    environment: {<<: *settings, CALAMUS_NAME: db2, CALAMUS_ADVERTISE: "db2:7001"}
    ports: ["127.0.0.1:7002:7001"]
    volumes: ["db2:/var/lib/calamus"]
  db3:
    <<: *node
    environment: {<<: *settings, CALAMUS_NAME: db3, CALAMUS_ADVERTISE: "db3:7001"}
    ports: ["127.0.0.1:7003:7001"]
    volumes: ["db3:/var/lib/calamus"]

volumes:
  db1:
  db2:
  db3:

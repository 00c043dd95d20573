# Three members on one machine, to try a cluster. They have no TLS and no token: their ports are published on the loopback address only.
#
#   docker compose run --rm n1 init      # once
#   docker compose up -d
#   docker compose exec n1 cairn cluster status
name: cairn

x-member: &member
  build: { context: .., dockerfile: packaging/Containerfile }
  command: [start, --insecure, --listen, "0.0.0.0:7400", --join, "n1:7400,n2:7400,n3:7400"]
  init: true
  restart: unless-stopped
  stop_grace_period: 15s

services:
  n1:
    <<: *member
    environment: { CAIRN_ADVERTISE: "n1:7400" }
    ports: ["127.0.0.1:7400:7400"]
    volumes: ["n1:/var/lib/cairn"]
  n2:
    <<: *member
    environment: { CAIRN_ADVERTISE: "n2:7400" }
    ports: ["127.0.0.1:7401:7400"]
    volumes: ["n2:/var/lib/cairn"]
  n3:
    <<: *member
    environment: { CAIRN_ADVERTISE: "n3:7400" }
    ports: ["127.0.0.1:7402:7400"]
    volumes: ["n3:/var/lib/cairn"]

volumes:
  n1:
  n2:
  n3:

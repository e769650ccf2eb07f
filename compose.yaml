# Three servers in containers:
#
#   docker compose up --detach --wait host1
#   DIDA_JOIN_TOKEN=$(docker compose exec host1 dida invite --role server -o value) docker compose up --detach
#   docker compose exec host1 dida status
#
# A server that has joined needs no token to start again.
x-server: &server
  build: .
  init: true
  restart: unless-stopped
  stop_grace_period: 2m
  environment:
    DIDA_JOIN_TOKEN: ${DIDA_JOIN_TOKEN:-}
  healthcheck:
    test: [CMD, dida, status]
    interval: 10s

services:
  host1:
    <<: *server
    hostname: host1
    command: [up]
    configs:
      - {source: settings, target: /var/lib/dida/dida.toml}
    volumes: [host1:/var/lib/dida]
    ports: [127.0.0.1:8080:8080]
  host2:
    <<: *server
    hostname: host2
    command: [join, host1:10000]
    volumes: [host2:/var/lib/dida]
  host3:
    <<: *server
    hostname: host3
    command: [join, host1:10000]
    volumes: [host3:/var/lib/dida]

configs:
  settings:
    content: |
      [cluster]
      servers = ["host1", "host2", "host3"]

volumes:
  host1:
  host2:
  host3:

# Three servers in containers:
#
#   docker compose up --detach --wait host1
#   token=$(docker compose exec host1 dida invite --role server -o value)
#   echo "$token" | docker compose exec -T host1 tee /run/invitation/token >/dev/null
#   docker compose up --detach
#   docker compose exec host1 dida status
#
# The token is passed in a volume, because Compose recreates a container whose environment changes.
# A server that has joined needs no token to start again.
x-server: &server
  build: .
  init: true
  restart: unless-stopped
  stop_grace_period: 2m
  entrypoint: [sh, -c, '[ "$$1" = join ] && export DIDA_JOIN_TOKEN="$$(cat /run/invitation/token)"; exec dida "$$@"', sh]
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
    volumes: [host1:/var/lib/dida, invitation:/run/invitation]
    ports: [127.0.0.1:8080:8080]
  host2:
    <<: *server
    hostname: host2
    command: [join, host1:10000]
    volumes: [host2:/var/lib/dida, invitation:/run/invitation]
  host3:
    <<: *server
    hostname: host3
    command: [join, host1:10000]
    volumes: [host3:/var/lib/dida, invitation:/run/invitation]

configs:
  settings:
    content: |
      [cluster]
      servers = ["host1", "host2", "host3"]

volumes:
  invitation:
  host1:
  host2:
  host3:

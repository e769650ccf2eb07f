# Three servers, and two workers that run an example application. See docs/reference/clusters.md.
#
#   dida secrets > dida.env
#   docker compose --env-file dida.env up
#
# Do not list dida.env under env_file, which would give a service all four secrets.
x-server: &server
  build: .
  command: [server]
  environment:
    - DIDA_SERVERS=host1,host2,host3
    - DIDA_SERVER_SECRET=${DIDA_SERVER_SECRET:?run dida secrets > dida.env, and pass --env-file dida.env}
    # Add DIDA_BACKUP_PASSPHRASE='your phrase' to dida.env, so that backups include the cluster's keys and tokens.
    # Without that, this entry sets the unused name DIDA_BACKUP_PASS, which leaves your own env_file's value alone.
    - DIDA_BACKUP_PASS${DIDA_BACKUP_PASSPHRASE:+PHRASE}=${DIDA_BACKUP_PASSPHRASE:-}
  configs:
    - {source: settings, target: /var/lib/dida/dida.toml}
  healthcheck:
    test: [CMD, python, -c, "from urllib.request import *; build_opener(ProxyHandler({})).open('http://127.0.0.1:10001/readyz')"]
    interval: 10s
    start_period: 2m
  # The storage node uses up to half of this. Without a limit it would count on half of the machine.
  mem_limit: 2g
  restart: unless-stopped
  stop_grace_period: 2m

services:
  host1:
    <<: *server
    hostname: host1
    volumes: ["host1:/var/lib/dida"]
    ports: ["127.0.0.1:8080:8080"]
  host2:
    <<: *server
    hostname: host2
    volumes: ["host2:/var/lib/dida"]
  host3:
    <<: *server
    hostname: host3
    volumes: ["host3:/var/lib/dida"]
  worker:
    # Replace this with your application's image.
    build:
      context: examples/celery_shop
      additional_contexts: {dida: "service:host1"}
    # If your image lacks tini, write [dida] and add init: true.
    entrypoint: [tini, --, dida]
    command: [worker, --probe-port, "8081"]
    environment:
      DIDA_URL: host1,host2,host3
      DIDA_TOKEN: ${DIDA_WORKER_TOKEN:?run dida secrets > dida.env, and pass --env-file dida.env}
    # This makes Compose stop the workers first, while they can still report their results.
    depends_on: [host1, host2, host3]
    deploy:
      replicas: 2
    healthcheck:
      test: [CMD, python, -c, "from urllib.request import *; build_opener(ProxyHandler({})).open('http://127.0.0.1:8081/readyz')"]
      interval: 10s
      start_period: 2m
    restart: unless-stopped
    # Running tasks get an hour, and the worker needs a moment more to end. Raise this for longer tasks.
    stop_grace_period: 62m

configs:
  # A server reads this file when it starts. After a change, replace one at a time with --force-recreate.
  settings:
    file: compose.settings.toml

volumes:
  host1:
  host2:
  host3:

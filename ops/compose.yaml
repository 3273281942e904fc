# A three-node cluster on one machine. The image is built from this repository.
#
#     docker compose -f ops/compose.yaml up --detach
#     docker compose -f ops/compose.yaml exec n1 runstate status
#
# Add `--profile monitoring` before `up` for Prometheus (http://127.0.0.1:9090) and Grafana (http://127.0.0.1:3000).
# Clients on this machine reach the nodes at http://127.0.0.1:7070, 7071 and 7072. Containers on the network
# `runstate_clients` reach them at http://n1:7070, http://n2:7070 and http://n3:7070.
name: runstate

x-container: &container
  image: runstate
  pull_policy: never # `operator-key` builds it
  init: true # forwards signals, so that commands without a signal handler also stop
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging: &logging
    driver: json-file
    options: {max-size: 16m, max-file: "4"}

x-node: &node
  <<: *container
  restart: unless-stopped
  stop_grace_period: 30s
  ulimits: {nofile: 65536}
  depends_on:
    operator-key: {condition: service_completed_successfully}

x-options: &options
  RUNSTATE_NODE_PEERS: n1=n1.peers:7080,n2=n2.peers:7080,n3=n3.peers:7080
  # Peer ports listen only on the internal network `peers`, which only the nodes and the bootstrap job join.
  RUNSTATE_NODE_ALLOW_PLAINTEXT_PEERS: "true"
  RUNSTATE_NODE_OPERATOR_KEY_FILE: /etc/runstate/operator.key
  RUNSTATE_ENDPOINTS: http://n1:7070,http://n2:7070,http://n3:7070

services:
  n1:
    <<: *node
    environment: {<<: *options, RUNSTATE_NODE_ID: n1, RUNSTATE_NODE_ADVERTISE: "http://n1:7070"}
    volumes: ["n1:/var/lib/runstate", "keys:/etc/runstate:ro"]
    networks: {clients: {}, peers: {aliases: [n1.peers]}}
    ports: ["127.0.0.1:7070:7070"]
  n2:
    <<: *node
    environment: {<<: *options, RUNSTATE_NODE_ID: n2, RUNSTATE_NODE_ADVERTISE: "http://n2:7070"}
    volumes: ["n2:/var/lib/runstate", "keys:/etc/runstate:ro"]
    networks: {clients: {}, peers: {aliases: [n2.peers]}}
    ports: ["127.0.0.1:7071:7070"]
  n3:
    <<: *node
    environment: {<<: *options, RUNSTATE_NODE_ID: n3, RUNSTATE_NODE_ADVERTISE: "http://n3:7070"}
    volumes: ["n3:/var/lib/runstate", "keys:/etc/runstate:ro"]
    networks: {clients: {}, peers: {aliases: [n3.peers]}}
    ports: ["127.0.0.1:7072:7070"]

  # Bootstraps the cluster. It changes nothing if the cluster already exists.
  bootstrap:
    <<: *container
    command: [bootstrap, --wait, "300"]
    environment: {<<: *options, RUNSTATE_NODE_ID: n1, RUNSTATE_NODE_ADVERTISE: "http://n1:7070"}
    volumes: ["keys:/etc/runstate:ro"]
    networks: [peers]
    depends_on: [n1, n2, n3]

  # Generates the operator key if it does not exist. Only this service builds the image, because parallel builds of one
  # tag can fail with "already exists". The others depend on it.
  operator-key:
    <<: *container
    build: {context: .., dockerfile: ops/Dockerfile}
    entrypoint: [sh, -euc]
    command:
      - umask 077; cd /etc/runstate; test -s operator.key ||
        { od -An -N32 -tx1 /dev/urandom | tr -d ' \n' > new.key && mv new.key operator.key; }
    volumes: ["keys:/etc/runstate"]
    network_mode: none

  prometheus:
    profiles: [monitoring]
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    logging: *logging
    volumes:
      - ./prometheus/compose.yml:/etc/prometheus/prometheus.yml:ro
      - ./prometheus/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    networks: [clients]
    ports: ["127.0.0.1:9090:9090", "127.0.0.1:3000:3000"] # 3000 is Grafana, which shares this network namespace

  grafana:
    profiles: [monitoring]
    image: grafana/grafana:13.2.3
    restart: unless-stopped
    logging: *logging
    environment: {GF_AUTH_ANONYMOUS_ENABLED: "true"} # anonymous users can view; log in as `admin` to edit
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana:/etc/grafana/dashboards/runstate:ro
      - grafana:/var/lib/grafana
    network_mode: service:prometheus # so that it reaches Prometheus at 127.0.0.1

networks:
  clients: {}
  peers: {internal: true}

volumes:
  n1: {}
  n2: {}
  n3: {}
  keys: {}
  prometheus: {}
  grafana: {}

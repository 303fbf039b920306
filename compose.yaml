# Three nodes on one machine, without TLS and tokens. docs/operations/container.md explains them.
#
#     docker compose run --rm init    the first time: starts the nodes, and creates their cluster
#     docker compose up -d            later
#
# Add `--profile monitoring` before `up` for Prometheus and Grafana.
name: rushkv

x-node: &node
  build:
    context: .
    args: {MODE: "${MODE:-quick}"}
  restart: unless-stopped
  # A node hands over its leaderships, and writes a checkpoint.
  stop_grace_period: 1m

x-settings: &settings
  RUSHKV__PEERS: kv1,kv2,kv3
  RUSHKV__METRICS__ADDR: 0.0.0.0:9180
  # Everyone who can connect has full access, so all ports are published only on 127.0.0.1.
  RUSHKV__SECURITY__INSECURE: "true"

# No node depends on another: none is healthy until their cluster exists.
services:
  kv1:
    <<: *node
    hostname: kv1
    environment: {<<: *settings, RUSHKV__ADVERTISE_ADDR: "kv1:8080"}
    ports: ["127.0.0.1:8080:8080"]
    volumes: ["kv1:/data"]
  kv2:
    <<: *node
    hostname: kv2
    environment: {<<: *settings, RUSHKV__ADVERTISE_ADDR: "kv2:8080"}
    ports: ["127.0.0.1:8081:8080"]
    volumes: ["kv2:/data"]
  kv3:
    <<: *node
    hostname: kv3
    environment: {<<: *settings, RUSHKV__ADVERTISE_ADDR: "kv3:8080"}
    ports: ["127.0.0.1:8082:8080"]
    volumes: ["kv3:/data"]

  # The profile keeps `up` from running this: volumes that are empty by mistake must not become a new cluster.
  init:
    <<: *node
    profiles: [init]
    restart: "no"
    depends_on: [kv1, kv2, kv3]
    command: [rushkvctl, cluster, init, --server=kv1:8080, --timeout=1m]

  prometheus:
    profiles: [monitoring]
    image: docker.io/prom/prometheus:v3.5.0
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    configs:
      - {source: prometheus, target: /etc/prometheus/prometheus.yml}
    volumes:
      - ./etc/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus

  grafana:
    profiles: [monitoring]
    image: docker.io/grafana/grafana:12.1.0
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /dashboards/overview.json
    configs:
      - {source: grafana-datasources, target: /etc/grafana/provisioning/datasources/rushkv.yml}
      - {source: grafana-dashboards, target: /etc/grafana/provisioning/dashboards/rushkv.yml}
    volumes:
      - ./packaging/dashboards:/dashboards:ro

configs:
  prometheus:
    content: |
      global: {scrape_interval: 15s, evaluation_interval: 15s}
      rule_files: [alerts.yml]
      scrape_configs:
        - job_name: rushkv
          static_configs:
            - targets: ["kv1:9180", "kv2:9180", "kv3:9180"]
  grafana-datasources:
    content: |
      apiVersion: 1
      datasources:
        - {name: Prometheus, type: prometheus, access: proxy, url: "http://prometheus:9090", isDefault: true}
  grafana-dashboards:
    content: |
      apiVersion: 1
      providers:
        - {name: RushKV, type: file, options: {path: /dashboards}}

volumes:
  kv1:
  kv2:
  kv3:
  prometheus:

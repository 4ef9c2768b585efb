# Three nodes on one machine, to try a cluster:
#
#   export CLUSTER_SECRET=$(openssl rand -hex 32)
#   docker compose -f conf/docker/compose.yml up --build --wait
#   docker compose -f conf/docker/compose.yml exec node1 hermod status

name: hermod

x-environment: &environment
  # Only `up` needs the variable. Without it, the nodes refuse to start, and `logs` says that the secret is too short.
  CLUSTER_SECRET: "${CLUSTER_SECRET:-}"
  HERMOD_clusterConfig__env: Compose
  HERMOD_clusterConfig__host: "*"
  HERMOD_clusterConfig__port: "8899"
  HERMOD_clusterConfig__secret: env:CLUSTER_SECRET
  HERMOD_clusterConfig__seedEndpoints: node1:8899,node2:8899,node3:8899

x-node: &node
  image: hermod
  build:
    context: ../..
    dockerfile: conf/docker/Dockerfile
  restart: unless-stopped
  # A node hands over its clients and Raft leadership before it exits.
  stop_grace_period: 60s
  read_only: true
  # For files that commands write, such as the report of `hermod support`
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 1048576
  healthcheck:
    # `up --wait` returns when all nodes accept clients.
    test: [CMD, hermod, health, --ready]

services:
  node1:
    <<: *node
    environment:
      <<: *environment
      HERMOD_clusterConfig__name: node1
      HERMOD_clusterConfig__advertiseHost: node1
    ports: ["127.0.0.1:1883:1883", "127.0.0.1:8080:8080", "127.0.0.1:8091:8091"]
    volumes: ["node1:/var/lib/hermod"]
  node2:
    <<: *node
    environment:
      <<: *environment
      HERMOD_clusterConfig__name: node2
      HERMOD_clusterConfig__advertiseHost: node2
    ports: ["127.0.0.1:1884:1883", "127.0.0.1:8081:8080", "127.0.0.1:8092:8091"]
    volumes: ["node2:/var/lib/hermod"]
  node3:
    <<: *node
    environment:
      <<: *environment
      HERMOD_clusterConfig__name: node3
      HERMOD_clusterConfig__advertiseHost: node3
    ports: ["127.0.0.1:1885:1883", "127.0.0.1:8082:8080", "127.0.0.1:8093:8091"]
    volumes: ["node3:/var/lib/hermod"]

volumes:
  node1:
  node2:
  node3:

# One of three nodes on this machine. The three files differ only in their ports.
#
#   make cluster                                                       starts all three; Ctrl-C stops them
#   hermod start --config conf/cluster/node3.yml -D dataDir=DIRECTORY   starts this one
#
# Start the nodes in any order. All other keys have their defaults, see ../node.yml. With one machine for each node, the
# files would differ only in `host`.

mqttServiceConfig:
  server:
    tcpListener:
      port: 1885
    wsListener:
      port: 8082

apiServerConfig:
  httpPort: 8093

clusterConfig:
  # Cluster name. Nodes join each other only if their cluster names match.
  env: Test
  # Address for cluster traffic (UDP and TCP). If other machines can reach it, also set the same secret on all nodes:
  # `secret: file:PATH`
  host: 127.0.0.1
  port: 8901
  # Addresses of all three nodes. This list is the same on each of them.
  seedEndpoints: 127.0.0.1:8899,127.0.0.1:8900,127.0.0.1:8901

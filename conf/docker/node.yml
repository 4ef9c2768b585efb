# The image's configuration. conf/node.yml describes all keys. Each can also be an environment variable:
# HERMOD_clusterConfig__port=8899
dataDir: /var/lib/hermod

# Clients outside the container need a password: `docker exec -it CONTAINER hermod user add ann`
mqttServiceConfig:
  server:
    tcpListener: {host: "*"}
    wsListener: {host: "*"}
auth: {providers: [clusterUsers]}

# The dashboard needs an API token: `docker exec CONTAINER hermod token add ann --role operate`
apiServerConfig: {host: "*"}

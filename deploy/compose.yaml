# Three nodes on one machine, on the same ports as `comity up`:  docker compose -f deploy/compose.yaml up --build --wait
# Authentication and TLS are disabled, so the ports are published on 127.0.0.1 only.
name: comity

x-node: &node
  build: {context: .., dockerfile: deploy/Dockerfile}
  environment:
    COMITY_MEMBERS: 1=node1:6479/node1:6379,2=node2:6479/node2:6379,3=node3:6479/node3:6379
    COMITY_INSECURE: "true"
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits: {nofile: 16384}

services:
  node1:
    <<: *node
    command: [serve, --node, "1"]
    ports: ["127.0.0.1:7001:6379", "127.0.0.1:7201:6579"]
    volumes: ["node1:/data"]
  node2:
    <<: *node
    command: [serve, --node, "2"]
    ports: ["127.0.0.1:7002:6379", "127.0.0.1:7202:6579"]
    volumes: ["node2:/data"]
  node3:
    <<: *node
    command: [serve, --node, "3"]
    ports: ["127.0.0.1:7003:6379", "127.0.0.1:7203:6579"]
    volumes: ["node3:/data"]

volumes:
  node1:
  node2:
  node3:

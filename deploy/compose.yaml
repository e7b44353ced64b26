# Three nodes with TLS, users, encryption at rest and a continuous backup, on the same ports as `comity up`:
#   docker compose -f deploy/compose.yaml up --build --wait
#   docker compose -f deploy/compose.yaml run --rm admin status
name: comity

x-container: &container
  build: {context: .., dockerfile: deploy/Dockerfile}
  init: true  # Passes on a SIGTERM that arrives before Python has started.
  read_only: true  # Exports and test restores write to an anonymous volume at /tmp.
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node-environment: &node-environment
  COMITY_MEMBERS: 1=node1:6479/node1:6379,2=node2:6479/node2:6379,3=node3:6479/node3:6379
  COMITY_SECRETS: /secrets
  COMITY_ENCRYPTION_KEY: file:/secrets/encryption.key

x-node: &node
  <<: *container
  environment:
    <<: *node-environment
    COMITY_JOIN_TOKEN: "${JOIN_TOKEN:-}"  # Only for a node's first start in a restored cluster.
  depends_on:
    setup: {condition: service_completed_successfully}
  restart: unless-stopped
  stop_grace_period: 30s
  ulimits: {nofile: 16384}

x-client: &client
  <<: *container
  # The URL contains a password, so it is read from a file and `docker inspect` does not show it.
  entrypoint: [sh, -ec, 'COMITY_URL=$$(cat /secrets/url) exec comity "$$@"', comity]
  environment:
    COMITY_CA: /secrets/ca.crt

# For a bucket, change the URL and add the provider's variables.
x-backup-environment: &backup-environment
  BACKUP_URL: &backup-url file:///data/archive
  COMITY_CA: /secrets/ca.crt

services:
  # Creates the CA, the users and the keys once, and gives each service only its own.
  setup:
    <<: *container
    entrypoint: [python, /opt/comity/create_secrets.py, compose]
    environment:
      COMITY_AUTHORITY: /setup/authority
    network_mode: none
    healthcheck: {disable: true}
    volumes:
      - authority:/setup/authority
      - node1-secrets:/setup/node1
      - node2-secrets:/setup/node2
      - node3-secrets:/setup/node3
      - admin-secrets:/setup/admin
      - backup-secrets:/setup/backup
  node1:
    <<: *node
    command: [serve, --node, "1"]
    ports: ["127.0.0.1:7001:6379", "127.0.0.1:7201:6579"]
    volumes: ["node1:/data", "node1-secrets:/secrets:ro", /tmp]
  node2:
    <<: *node
    command: [serve, --node, "2"]
    ports: ["127.0.0.1:7002:6379", "127.0.0.1:7202:6579"]
    volumes: ["node2:/data", "node2-secrets:/secrets:ro", /tmp]
  node3:
    <<: *node
    command: [serve, --node, "3"]
    ports: ["127.0.0.1:7003:6379", "127.0.0.1:7203:6579"]
    volumes: ["node3:/data", "node3-secrets:/secrets:ro", /tmp]
  backup:
    <<: *client
    environment: *backup-environment
    command: [backup, run, *backup-url, --spool, /data/spool, --encryption-key, "file:/secrets/backup.key", --linger]
    depends_on:
      node1: {condition: service_healthy}
      node2: {condition: service_healthy}
      node3: {condition: service_healthy}
    restart: unless-stopped
    stop_grace_period: 30s
    healthcheck:
      test: [CMD, sh, -ec, "COMITY_URL=$$(cat /secrets/url) exec comity backup status"]
      interval: 30s
      timeout: 15s
      start_period: 60s
    volumes: ["backup:/data", "backup-secrets:/secrets:ro", /tmp]
  # Runs one `comity` command as the user admin. `up` does not start it.
  admin:
    <<: *client
    profiles: [admin]
    healthcheck: {disable: true}
    volumes: ["admin-secrets:/secrets:ro", /tmp]
  # Undoes the event with the given number, which needs both the user admin and the backup.
  undo:
    <<: *container
    profiles: [admin]
    entrypoint:
      - sh
      - -ec
      - COMITY_URL=$$(cat /secrets/url) exec comity restore "$$BACKUP_URL" --encryption-key file:/setup/backup/backup.key --before "$$@"
      - comity
    environment: *backup-environment
    healthcheck: {disable: true}
    volumes: ["backup:/data:ro", "admin-secrets:/secrets:ro", "backup-secrets:/setup/backup:ro", /tmp]
  # Restores the backup into an empty volume for node1, which becomes the first node of a new cluster.
  restore:
    <<: *container
    profiles: [admin]
    entrypoint: [comity, restore, *backup-url, --encryption-key, "file:/setup/backup/backup.key", --config, /dev/null,
                 --keep-reporting]
    environment:
      <<: [*node-environment, *backup-environment]
      COMITY_DATA: /restored
    depends_on:
      setup: {condition: service_completed_successfully}
    healthcheck: {disable: true}
    volumes: ["node1:/restored", "backup:/data:ro", "node1-secrets:/secrets:ro", "backup-secrets:/setup/backup:ro", /tmp]

volumes:
  # A restore gets new volumes by setting VOLUME_SUFFIX in the file .env beside this one.
  node1: {name: "${COMPOSE_PROJECT_NAME}_node1${VOLUME_SUFFIX:-}"}
  node2: {name: "${COMPOSE_PROJECT_NAME}_node2${VOLUME_SUFFIX:-}"}
  node3: {name: "${COMPOSE_PROJECT_NAME}_node3${VOLUME_SUFFIX:-}"}
  backup:
  authority:
  node1-secrets:
  node2-secrets:
  node3-secrets:
  admin-secrets:
  backup-secrets:

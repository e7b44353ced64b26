# Build from the repository root:  docker build -f deploy/Dockerfile -t comity .
ARG BASE=python:3.14-slim-trixie

FROM ${BASE} AS build
COPY . /source
# Set to "[backup]" for an image that can back up to S3, Google Cloud Storage or Azure.
ARG EXTRAS=""
RUN python3 -m venv /opt/comity \
 && /opt/comity/bin/pip install --no-cache-dir --constraint /source/requirements-dev.lock "/source${EXTRAS}" \
 && /opt/comity/bin/pip uninstall --yes pip

FROM ${BASE}
# A new Docker volume gets the owner of its mount point. Those in /setup belong to the setup service of compose.yaml.
RUN useradd --uid 10001 --user-group --home-dir /data --shell /usr/sbin/nologin comity \
 && install --directory --owner comity --group comity --mode 750 /data /restored /secrets \
    /setup/authority /setup/node1 /setup/node2 /setup/node3 /setup/admin /setup/backup
COPY --from=build /opt/comity /opt/comity
COPY --chmod=644 deploy/healthy.py deploy/create_secrets.py /opt/comity/
# The node listens on all IPv4 and IPv6 addresses, so it requires COMITY_SECRETS or COMITY_INSECURE=true.
ENV PATH=/opt/comity/bin:/usr/local/bin:/usr/bin:/bin \
    COMITY_CONTAINER=true \
    COMITY_DATA=/data \
    COMITY_REDIS=[::]:6379 \
    COMITY_PEER=[::]:6479 \
    COMITY_ADMIN=[::]:6579 \
    COMITY_URL=redis://127.0.0.1:6379
USER 10001:10001
VOLUME /data
EXPOSE 6379 6479 6579
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["python", "/opt/comity/healthy.py"]
ENTRYPOINT ["comity"]
CMD ["serve"]

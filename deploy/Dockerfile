# Build from the repository root:  docker build -f deploy/Dockerfile -t comity .
ARG BASE=debian:bookworm-slim

FROM ${BASE} AS python
RUN apt-get update \
 && apt-get install --yes --no-install-recommends ca-certificates python3 \
 && rm -rf /var/lib/apt/lists/*

FROM python AS build
RUN apt-get update && apt-get install --yes --no-install-recommends python3-venv
COPY . /source
# Set to "[backup]" for an image that can run `comity backup`.
ARG EXTRAS=""
RUN python3 -m venv /opt/comity \
 && /opt/comity/bin/pip install --no-cache-dir --constraint /source/requirements.lock "/source${EXTRAS}" \
 && /opt/comity/bin/pip uninstall --yes pip setuptools

FROM python
RUN useradd --uid 10001 --user-group --home-dir /data --shell /usr/sbin/nologin comity \
 && install --directory --owner comity --group comity --mode 750 /data
COPY --from=build /opt/comity /opt/comity
COPY deploy/healthy.py /opt/comity/healthy.py
# The node listens on all interfaces, so it requires COMITY_SECRETS or COMITY_INSECURE=true.
ENV PATH=/opt/comity/bin:/usr/local/bin:/usr/bin:/bin \
    COMITY_DATA=/data \
    COMITY_REDIS=0.0.0.0:6379 \
    COMITY_PEER=0.0.0.0:6479 \
    COMITY_ADMIN=0.0.0.0:6579 \
    COMITY_URL=redis://127.0.0.1:6379
USER 10001:10001
VOLUME /data
EXPOSE 6379 6479 6579
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["python", "/opt/comity/healthy.py"]
ENTRYPOINT ["comity"]
CMD ["serve"]

# Packs the programs of `make build`. docs/operations/container.md shows how to run the image.
# The C library of the base must be at least as new as that of the machine that has built them.
ARG BASE=docker.io/library/debian:stable-slim
FROM ${BASE}

# Backups to S3 need the certificate authorities.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
RUN useradd --uid 10001 --user-group --home-dir /data rushkv && install -d -o rushkv -g rushkv -m 700 /data
COPY rushkv rushkvctl rushkv-cli /usr/local/bin/
# For a release, the workflow adds the licences of the dependencies.
COPY *LICENSE* /usr/share/doc/rushkv/

ENV RUSHKV__ADDR=0.0.0.0:8080 RUSHKV__DATA_DIR=/data
USER 10001:10001
VOLUME /data
EXPOSE 8080
# Not `cluster health`: the failure of another node must not get this one restarted.
HEALTHCHECK --interval=10s --start-period=60s CMD ["rushkvctl", "cluster", "info"]
CMD ["rushkv"]

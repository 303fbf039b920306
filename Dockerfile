# Builds the image from source. docs/operations/container.md shows how to run it.
# The C library of BASE must be at least as new as that of RUST.
ARG RUST=docker.io/library/rust:1.100-bookworm
ARG BASE=docker.io/library/debian:stable-slim

FROM ${RUST} AS build
WORKDIR /source
COPY Cargo.toml Cargo.lock Makefile build.rs ./
COPY benches benches
COPY console console
COPY crates crates
COPY src src
# "dev" builds several times faster, and runs several times slower.
ARG MODE=quick
RUN make build MODE="$MODE" && rm -r target && strip --strip-debug rushkv rushkvctl rushkv-cli

FROM ${BASE} AS base

# Backups to S3 need the certificate authorities.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/*
RUN useradd --uid 10001 --user-group --home-dir /data rushkv && install -d -o rushkv -g rushkv -m 700 /data
# For a release, the workflow adds the licences of the dependencies.
COPY *LICENSE* /usr/share/doc/rushkv/

ENV RUSHKV__ADDR=0.0.0.0:8080 RUSHKV__DATA_DIR=/data
USER 10001:10001
VOLUME /data
EXPOSE 8080
# Not `cluster health`: the failure of another node must not get this one restarted.
HEALTHCHECK --interval=10s --start-period=60s CMD ["rushkvctl", "cluster", "info"]
CMD ["rushkv"]

# `--target prebuilt` packs the programs of a release instead, from prebuilt/amd64 or prebuilt/arm64.
FROM base AS prebuilt
ARG TARGETARCH
COPY prebuilt/${TARGETARCH}/ /usr/local/bin/

FROM base
COPY --from=build /source/rushkv /source/rushkvctl /source/rushkv-cli /usr/local/bin/

# Packs the gateway of a release. The context has the files of its tarball in prebuilt/amd64 or prebuilt/arm64.
# The program needs no other file, and checks the nodes with the authority in its URL.
FROM scratch
ARG TARGETARCH
COPY prebuilt/${TARGETARCH}/bin/rushkv-etcd /usr/local/bin/
COPY prebuilt/${TARGETARCH}/*LICENSE* /usr/share/doc/rushkv-etcd/
USER 10001:10001
EXPOSE 2379
ENTRYPOINT ["/usr/local/bin/rushkv-etcd"]

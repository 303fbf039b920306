# The script `build` sets the variables, and runs nfpm among the files of the tarball.
name: rushkv-etcd
arch: ${GOARCH}
version: ${VERSION}
release: "1"
section: database
maintainer: ${MAINTAINER}
homepage: https://github.com/rushkv/rushkv
license: MIT
description: |-
  gateway that serves etcd's API from RushKV (preview)
  Programs that need etcd connect to this gateway, which keeps their data in a
  RushKV cluster. It has no state of its own.
depends: [systemd]
scripts:
  postinstall: after-install
  preremove: before-removal
contents:
  - { src: bin/rushkv-etcd, dst: /usr/bin/rushkv-etcd }
  - { src: rushkv-etcd@.service, dst: /usr/lib/systemd/system/rushkv-etcd@.service }
  - { src: rushkv-etcd.conf, dst: /usr/lib/sysusers.d/rushkv-etcd.conf }
  - { dst: /etc/rushkv-etcd, type: dir, file_info: { mode: 0750 } }
  - { src: example.toml, dst: /usr/share/doc/rushkv-etcd/example.toml }
  - { src: etcd-gateway.md, dst: /usr/share/doc/rushkv-etcd/etcd-gateway.md }
  - { src: LICENSE, dst: /usr/share/doc/rushkv-etcd/copyright }
  - { src: THIRD-PARTY-LICENSES, dst: /usr/share/doc/rushkv-etcd/THIRD-PARTY-LICENSES }

apiVersion: v2
name: rushkv
description: A distributed key-value store, with TLS and tokens
type: application
version: 0.1.0
appVersion: "0.1.0"
kubeVersion: ">=1.27.0-0"

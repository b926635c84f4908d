apiVersion: v2
name: kontiki
description: A Raft-replicated key-value store compatible with the etcd v3 API
type: application
version: 0.1.5
appVersion: 0.1.5
kubeVersion: ">=1.27.0-0"
keywords: [etcd, raft, key-value]

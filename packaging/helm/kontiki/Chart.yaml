apiVersion: v2
name: kontiki
description: A Raft-replicated key-value store compatible with the etcd v3 API
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.27.0-0"
keywords: [etcd, raft, key-value]

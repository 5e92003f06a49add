apiVersion: v2
name: dqlite
description: A dqlite cluster with TLS, a continuous backup and alerts
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.29.0-0"

apiVersion: v2
name: tollkeeper
description: A rate limiter for API gateways
version: 0.8.0
appVersion: "0.8.0"
# For the `sleep` hook.
kubeVersion: ">=1.30.0-0"

apiVersion: v2
name: forebay
description: Durable webhook intake, WebAssembly flows and fair delivery
type: application
version: 0.1.0
appVersion: 0.1.0

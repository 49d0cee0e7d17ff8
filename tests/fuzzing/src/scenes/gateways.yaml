# A Gateway with a route of each kind.
{apiVersion: v1, kind: Service, metadata: {name: web}, spec: {selector: {app: web}, ports: [{name: http, port: 80}]}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: GatewayClass, metadata: {name: copepod}, spec: {controllerName: copepod.io/gateway}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: front}
spec:
  gatewayClassName: copepod
  addresses: [{type: IPAddress, value: 192.0.2.1}]
  infrastructure: {labels: {app: front}, annotations: {a: b}}
  allowedListeners: {namespaces: {from: Same}}
  listeners:
    - {name: http, port: 8080, protocol: HTTP, allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {}}}}}
    - {name: https, port: 8443, protocol: HTTPS, hostname: "*.example.org", tls: {mode: Terminate, certificateRefs: [{name: front}]}}
    - {name: tls, port: 9443, protocol: TLS, tls: {mode: Passthrough}}
    - {name: tcp, port: 5432, protocol: TCP}
    - {name: udp, port: 5353, protocol: UDP}
---
apiVersion: gateway.networking.k8s.io/v1
kind: ListenerSet
metadata: {name: more}
spec: {parentRef: {name: front}, listeners: [{name: more, port: 8081, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web}
spec:
  parentRefs: [{name: front, sectionName: http}]
  hostnames: [a.example.org]
  rules:
    - matches: [{path: {type: PathPrefix, value: /a}, method: GET, headers: [{type: RegularExpression, name: a, value: b+}]}]
      timeouts: {request: 10s, backendRequest: 1s}
      retry: {attempts: 2, backoff: 100ms, codes: [503]}
      filters:
        - {type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /b}}}
        - {type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: a, value: b}], remove: [c]}}
        - {type: RequestMirror, requestMirror: {backendRef: {name: web, port: 80}, fraction: {numerator: 1, denominator: 3}}}
        - {type: CORS, cors: {allowOrigins: ["https://*.example.org"], maxAge: 5}}
      backendRefs: [{name: web, port: 80, weight: 3}, {name: db, namespace: kube-system, port: 80, weight: 1}]
    - filters: [{type: RequestRedirect, requestRedirect: {scheme: https, port: 8443, statusCode: 301}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: web}
spec:
  parentRefs: [{name: front, port: 8080}]
  hostnames: [b.example.org]
  rules: [{matches: [{method: {type: Exact, service: a.B, method: C}}], backendRefs: [{name: web, port: 80}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {name: web}
spec: {parentRefs: [{name: front}], hostnames: [c.example.org], rules: [{backendRefs: [{name: web, port: 80}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: web}
spec: {parentRefs: [{name: front}], rules: [{backendRefs: [{name: web, port: 80, weight: 1}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: UDPRoute
metadata: {name: web}
spec: {parentRefs: [{name: front}], rules: [{backendRefs: [{name: web, port: 80}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: ReferenceGrant
metadata: {name: web, namespace: kube-system}
spec: {from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: default}], to: [{group: "", kind: Service}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: web}
spec:
  targetRefs: [{group: "", kind: Service, name: web}]
  validation: {hostname: web.example.org, wellKnownCACertificates: System, subjectAltNames: [{type: Hostname, hostname: a.example.org}]}

// Services, routes into the cluster, and the certificates that they use.

import { eachFrame, h, setText } from "./dom.js";
import { plural } from "./format.js";
import { collection } from "./informer.js";
import { List } from "./list.js";
import { explain, listPanel, NAME, NAMESPACE } from "./lists.js";
import { hrefOf } from "./place.js";
import { certificateOf, expiry } from "./x509.js";

const SECRETS = { plural: "secrets" };

const TABS = [
  ["Services", { plural: "services" }],
  ["Ingresses", { group: "networking.k8s.io", plural: "ingresses" }],
  ["Gateways", { group: "gateway.networking.k8s.io", plural: "gateways" }],
  ["HTTPRoutes", { group: "gateway.networking.k8s.io", plural: "httproutes" }],
  ["Certificates", null],
];

// Certificates are in Secrets beside their keys, and the API has no way to read one without the other. Only the
// certificate is kept.
function certificates({ namespace, onEnd }) {
  const informer = collection({ ...SECRETS, namespace }, { whole: true, selector: "fieldSelector=type%3Dkubernetes.io%2Ftls" });
  const names = (row) => row.certificate?.names.join(", ") ?? "";
  const columns = [
    NAME,
    NAMESPACE,
    { title: "Hosts", width: "2fr", rank: 1, text: names },
    { title: "Issuer", width: "1fr", rank: 6, text: (row) => row.certificate?.issuer },
    { title: "Expires", width: "9rem", text: (row) => expiry(row.certificate).text, tone: (row) => expiry(row.certificate).tone, sort: (row) => row.certificate?.notAfter ?? 0 },
  ];
  const list = new List({ columns, sort: 4, hrefOf: (row) => hrefOf(SECRETS, row), label: "certificates" });
  const count = h("span.dim", { role: "status" });
  const draw = eachFrame(() => {
    for (const row of informer.rows.values()) {
      if (row.object.data) {
        row.certificate = certificateOf(row.object.data["tls.crt"]);
        delete row.object.data;
      }
    }
    setText(count, informer.error ? explain(informer.error, "secrets") : plural(informer.rows.size, "certificate"));
    list.setRows([...informer.rows.values()], informer.error ? "" : informer.isComplete ? "No Secrets of type kubernetes.io/tls." : "Loading…");
  });
  onEnd(informer.subscribe(draw));
  onEnd(() => list.close());
  return h("section", h("div.filter", count), list.element);
}

export function network(context) {
  const shown = context.query.get("tab") ?? "Services";
  const [name, resource] = TABS.find(([own]) => own === shown) ?? TABS[0];
  const tabs = TABS.map(([own]) => h("a", { href: `#/network?tab=${own}`, "aria-current": own === name }, own));
  const panel = resource ? listPanel(resource, context).element : certificates(context);
  return { title: name, element: h("div", h("h1", "Network"), h("div.tabs", ...tabs), panel) };
}

//! `copepod describe`: objects in words, with their conditions and events.
//!
//! One set of rules serves all kinds, custom ones too: the columns of `get -o wide` are the summary, and the other
//! fields follow under their names. Only what is spread over several fields or objects has code of its own.

use base64::{Engine, prelude::BASE64_STANDARD};
use clap::Args;
use copepod_api::{Kind, Timestamp, time::format_age};
use k8s_openapi::api::{core::v1::Pod, discovery::v1::EndpointSlice};
use kube_core::params::ListParams;
use serde_json::{Value, json};

use crate::{
    cluster::{
        reservations, targets,
        workloads::{event_time, events_of},
    },
    connection::{Api, Client},
    error::CliResult,
    output::{self, list, say, text, unquoted},
    volumes::volume_backups,
};

/// The column in which values begin.
const LABEL_WIDTH: usize = 24;

/// Defaults that nobody looks for.
const USUAL: [(&str, &str); 4] = [
    ("terminationMessagePath", "/dev/termination-log"),
    ("terminationMessagePolicy", "File"),
    ("schedulerName", "default-scheduler"),
    ("preemptionPolicy", "PreemptLowerPriority"),
];

/// Fields whose keys users choose. They are shown as they are written.
const MAPS: [&str; 14] = [
    "labels",
    "annotations",
    "matchLabels",
    "nodeSelector",
    "selector",
    "limits",
    "requests",
    "capacity",
    "allocatable",
    "hard",
    "used",
    "parameters",
    "data",
    "binaryData",
];

#[derive(Args)]
pub struct Describe {
    /// Objects to describe: a service or workload name, TYPE/NAME, TYPE NAME..., or TYPE for all objects of that type
    #[arg(required = true)]
    what: Vec<String>,
    /// Label selector, such as app=web
    #[arg(long = "selector", short = 'l')]
    labels: Option<String>,
}

pub async fn run(describe: Describe, client: &Client, namespace: Option<&str>) -> CliResult {
    let (client, scope) = (&client.keeping_connections(), namespace.unwrap_or(client.namespace()));
    let mut n_shown = 0;
    for (kind, name) in targets::resolve(client, scope, &describe.what).await? {
        let api = client.api_of(kind, scope);
        let objects = match name {
            Some(name) => by_name_or_prefix(&api, &name).await?,
            None => api.list(ListParams { label_selector: describe.labels.clone(), ..ListParams::default() }).await?,
        };
        for object in objects {
            let table = api.clone().tables(false).get(text(&object["metadata"]["name"])).await?.unwrap_or_default();
            let mut page = Page { text: String::from(if n_shown > 0 { "\n" } else { "" }), now: Timestamp::now() };
            page.summary(kind, &object, &table);
            page.related(client, kind, &object).await;
            page.details(kind, object.clone());
            page.events(events_of(client, &object).await);
            say!("{}", page.text.trim_end());
            n_shown += 1;
        }
    }
    if n_shown == 0 {
        eprintln!("no resources found in namespace {scope}");
    }
    Ok(())
}

/// Returns the object of this name or, as kubectl does, all objects whose names start with it.
async fn by_name_or_prefix(api: &Api<'_>, name: &str) -> CliResult<Vec<Value>> {
    let not_found = match api.get(name).await? {
        Err(status) if status.code() == 404 => status,
        response => return Ok(vec![response?]),
    };

    let mut objects = api.all().await.unwrap_or_default();
    objects.retain(|object| text(&object["metadata"]["name"]).starts_with(name));
    if objects.is_empty() { Err(not_found.into()) } else { Ok(objects) }
}

struct Page {
    text: String,
    now: Timestamp,
}

impl Page {
    /// Further lines of a value are aligned with its first.
    fn line(&mut self, depth: usize, label: &str, value: &str) {
        let label = format!("{}{label}: ", "  ".repeat(depth));
        let value = value.trim_end().replace('\n', &format!("\n{:LABEL_WIDTH$}", ""));
        self.text += format!("{label:LABEL_WIDTH$}{value}").trim_end();
        self.text.push('\n');
    }

    fn table<const N: usize>(&mut self, label: &str, header: [&str; N], rows: Vec<[String; N]>) {
        self.line(0, label, if rows.is_empty() { "none" } else { "" });
        if !rows.is_empty() {
            let rows: Vec<_> = [header.map(str::to_owned)].into_iter().chain(rows).collect();
            self.text.extend(output::table(&rows).lines().map(|line| format!("  {line}\n")));
        }
    }

    fn ago(&self, time: &Value) -> String {
        text(time).parse().map(|at| format!("{} ago", format_age(Some(at), self.now))).unwrap_or_default()
    }

    fn summary(&mut self, kind: &Kind, object: &Value, table: &Value) {
        let mut metadata = object["metadata"].clone();
        // It repeats the whole object, and so the values of a Secret.
        take(&mut metadata, "/annotations", "kubectl.kubernetes.io/last-applied-configuration");
        self.line(0, "Name", text(&metadata["name"]));
        self.line(0, "Kind", &kind.name);
        for key in ["namespace", "labels", "annotations", "finalizers"] {
            self.field(0, key, &metadata[key]);
        }
        for owner in list(&metadata["ownerReferences"]) {
            self.line(0, "Owned by", &format!("{}/{}", text(&owner["kind"]), text(&owner["name"])));
        }
        self.line(
            0,
            "Created",
            &format!("{} ({})", text(&metadata["creationTimestamp"]), self.ago(&metadata["creationTimestamp"])),
        );
        self.field(0, "deletionTimestamp", &metadata["deletionTimestamp"]);
        for (column, cell) in list(&table["columnDefinitions"]).iter().zip(list(&table["rows"][0]["cells"])) {
            let (name, cell) = (text(&column["name"]), unquoted(cell));
            let is_repeated = ["Name", "Age", "Created At", "Containers", "Data", "Selector", "Type"].contains(&name);
            if !is_repeated && !["", "null", "<none>", "<unset>"].contains(&&*cell) {
                self.line(0, name, &cell);
            }
        }
    }

    /// What other objects say about it. The user need not be allowed to read them.
    async fn related(&mut self, client: &Client, kind: &Kind, object: &Value) {
        let (name, namespace) = (text(&object["metadata"]["name"]), text(&object["metadata"]["namespace"]));
        let (label, lines) = match (&*kind.group, &*kind.name) {
            ("", "Service") => {
                let selector = ListParams::default().labels(&format!("kubernetes.io/service-name={name}"));
                let slices = client.api::<EndpointSlice>(namespace).list(selector).await;
                ("Endpoints", slices.map(|slices| slices.iter().flat_map(endpoints).collect::<Vec<_>>()))
            }
            ("", "PersistentVolumeClaim") => {
                ("Backups", volume_backups::summary(client, namespace, name, text(&object["metadata"]["uid"])).await)
            }
            ("", "Node") => {
                let pods =
                    client.api::<Pod>(None).list(ListParams::default().fields(&format!("spec.nodeName={name}"))).await;
                if let Ok(pods) = &pods {
                    self.lines("Reserved", reservations::describe(object, pods));
                }

                let line = |pod: &Value| {
                    let [namespace, name] = ["namespace", "name"].map(|field| text(&pod["metadata"][field]));
                    format!("{namespace}/{name} ({})", text(&pod["status"]["phase"]))
                };
                ("Pods", pods.map(|pods| pods.iter().map(line).collect()))
            }
            _ => return,
        };

        self.lines(label, lines);
    }

    /// Adds a value of several lines, or the reason why it is unknown.
    fn lines(&mut self, label: &str, lines: CliResult<Vec<String>>) {
        match lines {
            Ok(lines) if lines.is_empty() => self.line(0, label, "none"),
            Ok(lines) => self.line(0, label, &lines.join("\n")),
            Err(failure) => self.line(0, label, &format!("unknown: {}", failure.message)),
        }
    }

    fn details(&mut self, kind: &Kind, mut object: Value) {
        let [conditions, _] = ["conditions", "observedGeneration"].map(|field| take(&mut object, "/status", field));
        for field in ["apiVersion", "kind", "metadata"] {
            take(&mut object, "", field);
        }
        let hidden = match (&*kind.group, &*kind.name) {
            ("", "Secret") => "/data",
            _ => "/binaryData",
        };
        for value in
            object.pointer_mut(hidden).and_then(Value::as_object_mut).into_iter().flat_map(|it| it.values_mut())
        {
            *value = format!("({} bytes)", BASE64_STANDARD.decode(text(value)).map_or(0, |bytes| bytes.len())).into();
        }
        if kind.group.is_empty() && kind.name == "Pod" {
            if let Some(volumes) = object.pointer_mut("/spec/volumes").and_then(Value::as_array_mut) {
                volumes.retain(|volume| !text(&volume["name"]).starts_with("kube-api-access-"));
            }
            for (field, statuses) in [
                ("initContainers", "initContainerStatuses"),
                ("containers", "containerStatuses"),
                ("ephemeralContainers", "ephemeralContainerStatuses"),
            ] {
                let (containers, statuses) =
                    (take(&mut object, "/spec", field), take(&mut object, "/status", statuses));
                self.containers(field, list(&containers), list(&statuses));
            }
        }
        let status = take(&mut object, "", "status");
        self.fields(0, &object);
        self.field(0, "observedState", &status);
        if !list(&conditions).is_empty() {
            let row = |it: &Value| {
                let [kind, status, reason, message] =
                    ["type", "status", "reason", "message"].map(|field| text(&it[field]).to_owned());
                [kind, status, self.ago(&it["lastTransitionTime"]), reason, message]
            };
            let rows = list(&conditions).iter().map(row).collect();
            self.table("Conditions", ["TYPE", "STATUS", "CHANGED", "REASON", "MESSAGE"], rows);
        }
    }

    fn containers(&mut self, field: &str, containers: &[Value], statuses: &[Value]) {
        if !containers.is_empty() {
            self.line(0, &words(field), "");
        }
        for container in containers {
            let mut container = container.clone();
            let name = take(&mut container, "", "name");
            self.line(1, text(&name), "");
            if let Some(status) = statuses.iter().find(|status| status["name"] == name) {
                for (label, state) in [("State", &status["state"]), ("Last state", &status["lastState"])] {
                    self.state(state).into_iter().for_each(|state| self.line(2, label, &state));
                }
                ["ready", "restartCount", "imageID"].into_iter().for_each(|key| self.field(2, key, &status[key]));
            }
            self.fields(2, &container);
        }
    }

    fn state(&self, state: &Value) -> Option<String> {
        let (name, it) = state.as_object()?.iter().next()?;
        let what = match &**name {
            "running" => format!("running, started {}", self.ago(&it["startedAt"])),
            "terminated" => {
                format!("exited with code {} ({}) {}", it["exitCode"], text(&it["reason"]), self.ago(&it["finishedAt"]))
            }
            _ => format!("waiting ({})", text(&it["reason"])),
        };
        Some(format!("{what}\n{}", text(&it["message"])))
    }

    fn fields(&mut self, depth: usize, object: &Value) {
        object.as_object().into_iter().flatten().for_each(|(key, value)| self.field(depth, key, value));
    }

    fn field(&mut self, depth: usize, key: &str, value: &Value) {
        let label = words(key);
        match value {
            Value::Null => (),
            Value::Array(items) if items.is_empty() => (),
            // An empty selector matches everything, and `emptyDir: {}` is a volume.
            Value::Object(map) if map.is_empty() && key.ends_with("Selector") => self.line(depth, &label, "all"),
            Value::Object(map) if map.is_empty() && key == "emptyDir" => self.line(depth, &label, "yes"),
            Value::Object(map) if map.iter().all(|(key, it)| key == "loadBalancer" && *it == json!({})) => (),
            Value::String(text) if text.is_empty() || USUAL.contains(&(key, &**text)) => (),
            Value::Object(map) if MAPS.contains(&key) && map.values().all(is_scalar) => {
                let pairs: Vec<String> =
                    map.iter().map(|(key, value)| format!("{key}={}", unquoted(value).trim_end())).collect();
                self.line(depth, &label, &pairs.join("\n"));
            }
            Value::Array(items) if items.iter().all(is_scalar) => {
                let quoted = |it: &Value| {
                    if text(it).contains(char::is_whitespace) || it == "" { it.to_string() } else { unquoted(it) }
                };
                let between = if ["command", "args"].contains(&key) { " " } else { ", " };
                self.line(depth, &label, &items.iter().map(quoted).collect::<Vec<_>>().join(between));
            }
            Value::Array(items) => match items.iter().map(|item| phrase(key, item)).collect::<Option<Vec<_>>>() {
                Some(phrases) => self.line(depth, &label, &phrases.join("\n")),
                None => {
                    self.line(depth, &label, "");
                    for (number, item) in (1..).zip(items) {
                        let mut item = if item.is_object() { item.clone() } else { json!({"value": item}) };
                        let name = Some(take(&mut item, "", "name")).filter(|name| !name.is_null() && name != "");
                        self.line(depth + 1, &unquoted(&name.unwrap_or(number.into())), "");
                        self.fields(depth + 2, &item);
                    }
                }
            },
            Value::Object(_) => match phrase(key, value).filter(|_| depth > 0) {
                Some(phrase) => self.line(depth, &label, &phrase),
                None => {
                    self.line(depth, &label, "");
                    self.fields(depth + 1, value);
                }
            },
            scalar => self.line(depth, &label, &scalar_text(scalar)),
        }
    }

    fn events(&mut self, events: CliResult<Vec<Value>>) {
        let row = |event: &Value| {
            let [kind, reason, message] = ["type", "reason", "message"].map(|field| text(&event[field]).to_owned());
            let times = event["count"].as_u64().filter(|n| *n > 1).map(|n| format!(" (x{n})")).unwrap_or_default();
            [format!("{} ago{times}", format_age(event_time(event), self.now)), kind, reason, message]
        };
        match events.map(|events| events.iter().map(row).collect()) {
            Ok(rows) => self.table("Events", ["LAST SEEN", "TYPE", "REASON", "MESSAGE"], rows),
            Err(failure) => self.line(0, "Events", &format!("unknown: {}", failure.message)),
        }
    }
}

fn take(object: &mut Value, parent: &str, field: &str) -> Value {
    object.pointer_mut(parent).and_then(Value::as_object_mut).and_then(|it| it.remove(field)).unwrap_or_default()
}

fn is_scalar(value: &Value) -> bool {
    !value.is_object() && !value.is_array()
}

fn scalar_text(value: &Value) -> String {
    value.as_bool().map_or_else(|| unquoted(value), |is_so| if is_so { "yes" } else { "no" }.to_owned())
}

/// An item of the list `key` on one line, if it is small enough: `name http, port 80, protocol TCP`.
fn phrase(key: &str, item: &Value) -> Option<String> {
    let fields = item.as_object()?;
    if key == "env" {
        let source = item["valueFrom"].as_object().and_then(|it| it.iter().next());
        let source =
            source.and_then(|(kind, it)| Some(format!(" from {} ({})", kind.trim_end_matches("Ref"), phrase("", it)?)));
        return Some(format!(
            "{}{}",
            text(&item["name"]),
            source.unwrap_or_else(|| format!("={}", text(&item["value"])))
        ));
    }
    let parts = fields.iter().map(|(key, value)| format!("{} {}", words(key).to_lowercase(), scalar_text(value)));
    ((1..=5).contains(&fields.len()) && fields.values().all(is_scalar)).then(|| parts.collect::<Vec<_>>().join(", "))
}

/// `podIPs` is "Pod IPs", and `restartPolicy` is "Restart policy".
fn words(key: &str) -> String {
    let letters: Vec<char> = key.chars().collect();
    let words =
        letters.chunk_by(|one, next| one.is_uppercase() || !next.is_uppercase()).enumerate().map(|(place, word)| {
            let (first, rest) = (word[0], String::from_iter(&word[1..]));
            if ["api", "dns", "http", "ip", "os", "qos", "tcp", "tls"].contains(&&*String::from_iter(word)) {
                return String::from_iter(word).to_uppercase();
            }
            let is_capital = place == 0 || rest.starts_with(char::is_uppercase);
            format!("{}{rest}", if is_capital { first.to_ascii_uppercase() } else { first.to_ascii_lowercase() })
        });
    words.collect::<Vec<_>>().join(" ")
}

fn endpoints(slice: &Value) -> Vec<String> {
    let ports: Vec<String> = list(&slice["ports"]).iter().map(|it| it["port"].to_string()).collect();
    let line = |endpoint: &Value| {
        let ports = if ports.is_empty() { String::new() } else { format!(":{}", ports.join(",")) };
        let pod = endpoint["targetRef"]["name"].as_str().map(|name| format!(" {name}")).unwrap_or_default();
        let state = if endpoint["conditions"]["ready"] == false { " (not ready)" } else { "" };
        format!("{}{ports}{pod}{state}", text(&endpoint["addresses"][0]))
    };
    list(&slice["endpoints"]).iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::rest_mapper::built_in_named;

    /// With single spaces after labels.
    fn described(kind: &str, object: Value) -> Vec<String> {
        let mut page = Page { text: String::new(), now: "2030-01-01T00:05:00Z".parse().unwrap() };
        let kind = built_in_named(kind).unwrap();
        page.summary(kind, &object, &Value::Null);
        page.details(kind, object);
        page.text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    #[test]
    fn a_container_is_described_with_its_state() {
        let env = json!([{"name": "A", "value": "1"}, {"name": "B", "valueFrom": {"secretKeyRef": {"name": "db", "key": "k"}}}]);
        let container =
            json!({"name": "web", "command": ["sh", "-c", "a b"], "env": env, "ports": [{"containerPort": 80}]});
        let ended = json!({"terminated": {"exitCode": 3, "reason": "Error", "finishedAt": "2030-01-01T00:04:30Z"}});
        let status = json!({"name": "web", "state": {"waiting": {"reason": "CrashLoopBackOff"}}, "lastState": ended, "ready": false});
        let pod = json!({"spec": {"containers": [container]}, "status": {"containerStatuses": [status], "podIP": "10.0.0.1"}});
        let expected = [
            "Containers:",
            "web:",
            "State: waiting (CrashLoopBackOff)",
            "Last state: exited with code 3 (Error) 30s ago",
            "Ready: no",
            "Command: sh -c \"a b\"",
            "Env: A=1",
            "B from secretKey (key k, name db)",
            "Ports: container port 80",
            "Observed state:",
            "Pod IP: 10.0.0.1",
        ];
        assert_eq!(described("pod", pod)[3..], expected);
    }

    #[test]
    fn the_values_of_a_secret_stay_hidden() {
        let annotations = json!({"kubectl.kubernetes.io/last-applied-configuration": "aHVudGVyMg=="});
        let secret = json!({"metadata": {"annotations": annotations}, "data": {"password": "aHVudGVyMg=="}});
        assert_eq!(described("secret", secret)[3..], ["Data: password=(7 bytes)"]);
    }
}

//! The options of exec, attach and port-forward, checked against the pod.

use copepod_api::{Object, Status, StatusResult};

use super::port_forward::PORTS_MAX;
use crate::{
    nodes::logs,
    requests::query::Query,
    tunnels::{ExecQuery, target::host},
};

pub fn exec(pod: &Object, query: &Query, attach: bool) -> StatusResult<ExecQuery> {
    let what = if attach { "PodAttachOptions" } else { "PodExecOptions" };
    let refused = |why: &str| Status::bad_request(format!("{what} is invalid: {why}"));
    let command: Vec<String> = query.all("command").map(str::to_owned).collect();
    if !attach && command.iter().all(String::is_empty) {
        return Err(refused("command: Required value: a command to run must be given"));
    }
    let tty = query.flag("tty");
    // A terminal has one output.
    let (stdin, stdout, stderr) = (query.flag("stdin"), query.flag("stdout"), query.flag("stderr") && !tty);
    if !stdin && !stdout && !stderr {
        return Err(Status::bad_request("you must specify at least 1 of stdin, stdout, stderr"));
    }
    let node = host(pod)?;
    Ok(ExecQuery {
        namespace: pod.key.namespace().to_owned(),
        pod: pod.key.name().to_owned(),
        uid: pod.meta.uid.clone(),
        node,
        container: logs::container(pod, query.text("container"))?,
        command,
        stdin,
        stdout,
        stderr,
        tty,
        attach,
        may_switch_user: false,
    })
}

/// The ports that the query names.
pub fn ports(query: &Query) -> StatusResult<Vec<u16>> {
    let texts = query.all("ports").flat_map(|text| text.split(',')).filter(|text| !text.is_empty());
    let ports = texts.map(|text| {
        let port = text.parse::<u16>().ok().filter(|port| *port > 0);
        port.ok_or_else(|| Status::bad_request(format!("ports: Invalid value: {text:?}: must be between 1 and 65535")))
    });
    let ports: Vec<u16> = ports.collect::<StatusResult<_>>()?;
    match ports.len() {
        0..=PORTS_MAX => Ok(ports),
        _ => Err(Status::bad_request(format!("ports: at most {PORTS_MAX} ports may be specified"))),
    }
}

//! Tries from here whether an installed machine can be reached, and says how to open its firewall.

use std::net::SocketAddr;

use copepod_api::shell_word;
use futures::future::join_all;

use super::{machine, route::SshRoute, shell::RootShell};
use crate::{
    connection::ports::{PortAnswer, firewall_advice},
    error::CliResult,
    output::plain,
};

pub const INGRESS_PORTS: [u16; 2] = [80, 443];

/// Warns if TCP ports are blocked at the machine's public address. Nothing may listen there yet, so a refused connection
/// counts as open. `purpose` ends the sentence.
pub async fn check_ports(
    shell: &mut RootShell,
    program: &str,
    route: &SshRoute,
    ports: &[u16],
    purpose: &str,
) -> CliResult {
    // Behind a jump host or a forwarded port, this machine may have no route to the node.
    if !route.is_direct() {
        return Ok(());
    }
    let Some(address) = machine::external_address(shell).await?.or(route.reached().address) else { return Ok(()) };

    let answers = join_all(ports.iter().map(|port| PortAnswer::of(SocketAddr::from((address, *port))))).await;
    let blocked = ports.iter().zip(answers).filter(|(_, answer)| answer.is_blocked());
    let ports: Vec<String> = blocked.map(|(port, _)| format!("{port}/tcp")).collect();
    if ports.is_empty() {
        return Ok(());
    }

    let advice = advice(shell, program, &ports).await?;
    eprintln!("warning: {address} cannot be reached from here on {}, which {purpose}", ports.join(" and "));
    eprintln!("hint: {advice}");
    Ok(())
}

/// Prints how to open the ports that nodes need between them.
pub async fn print_node_ports(shell: &mut RootShell, program: &str) -> CliResult {
    println!("open UDP 8471 to 8473 between the nodes for pod traffic (8473 is WireGuard)");
    if let Some(command) = command_to_open(shell, program, "8471/udp,8472/udp,8473/udp").await? {
        println!("  on {}: {command}", shell.destination);
        println!("  on the other nodes: `copepod check` prints their commands");
    }
    Ok(())
}

/// Says how to open ports, which are written as `80/tcp`.
pub async fn advice(shell: &mut RootShell, program: &str, ports: &[String]) -> CliResult<String> {
    let command = command_to_open(shell, program, &ports.join(",")).await?;
    let host = shell.destination.rsplit('@').next().unwrap_or_default();

    Ok(firewall_advice(host, command.as_deref()))
}

/// Returns `None` if the machine has no firewall.
async fn command_to_open(shell: &mut RootShell, program: &str, ports: &str) -> CliResult<Option<String>> {
    let command = shell.run(&format!("{} check --command-to-open {ports} 2>/dev/null", shell_word(program))).await?;
    Ok(command.filter(|command| !command.is_empty()).map(|command| plain(&command)))
}

//! Defaults for the host's name and address.

use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

use crate::error::{CliError, CliResult, ErrorContext};

/// Pause between checks whether the network is up.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// Number of checks between two warnings: one a minute.
const SAID_EVERY: u32 = 120;

pub fn host_name() -> CliResult<String> {
    let name = nix::unistd::gethostname().context("failed to read the hostname")?;
    Ok(name.to_string_lossy().to_lowercase())
}

/// The source address of packets to the internet. Nothing is sent: connecting a UDP socket only looks up the route.
pub fn outbound_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind(("0.0.0.0", 0)).ok()?;
    socket.connect(("192.0.2.1", 9)).ok()?;
    socket.local_addr().ok().map(|address| address.ip()).filter(|address| !address.is_unspecified())
}

/// The address at which others reach this machine, as far as it can be determined.
pub fn own_address(port: u16) -> CliResult<String> {
    let address = outbound_address().ok_or_else(|| {
        CliError::new("failed to detect this machine's IP address").hint("set it with --advertise HOST:PORT")
    })?;
    Ok(SocketAddr::new(address, port).to_string())
}

/// The same for services, which may start before the machine's network is up and wait for it.
pub async fn await_own_address(port: u16) -> String {
    let mut n_tries = 0_u32;
    loop {
        if let Ok(address) = own_address(port) {
            return address;
        }
        if n_tries.is_multiple_of(SAID_EVERY) {
            tracing::warn!(
                "failed to detect this machine's IP address because it has no route to other hosts; retrying (set \
                 --advertise HOST:PORT to skip detection)"
            );
        }
        n_tries += 1;
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

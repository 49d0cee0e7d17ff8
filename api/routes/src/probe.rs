//! A request that shows whether a host name leads to a cluster's gateway, even through a CDN.
//!
//! A CDN hides the gateway's address, certificate and `Server` header. So the client, which gets the host's certificate
//! from the API, puts a mark of it into the path. Only a gateway that serves the host with that certificate confirms.

/// What the path starts with. The marks follow, separated by commas.
const PREFIX: &str = "/.well-known/copepod-probe/";

/// A certificate ends with its signature, so its last bytes identify it.
const MARK_BYTES: usize = 16;

/// The marks of the certificates that a client expects for a host. Each Ingress of the host may have its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SiteProbe {
    marks: Vec<String>,
}

impl SiteProbe {
    /// The body of a gateway's confirmation.
    pub const CONFIRMATION: &str = "this host is served with that certificate\n";

    pub fn from_path(path: &str) -> Option<SiteProbe> {
        Some(SiteProbe { marks: path.strip_prefix(PREFIX)?.splitn(64, ',').map(str::to_owned).collect() })
    }

    pub fn path(&self) -> String {
        format!("{PREFIX}{}", self.marks.join(","))
    }

    /// Adds a certificate in DER.
    pub fn add(&mut self, certificate: &[u8]) {
        self.marks.push(mark(certificate));
    }

    pub fn expects(&self, certificate: &[u8]) -> bool {
        self.marks.contains(&mark(certificate))
    }
}

fn mark(certificate: &[u8]) -> String {
    hex::encode(certificate.iter().rev().take(MARK_BYTES).copied().collect::<Vec<u8>>())
}

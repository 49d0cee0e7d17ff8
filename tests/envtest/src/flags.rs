//! The flags that envtest passes to `etcd` and `kube-apiserver`.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use copepod_api::ClusterNetwork;

use crate::FixtureResult;

/// Flags that are read below, or that change nothing for a client. The server makes its own keys for tokens.
const KNOWN: [&str; 11] = [
    "bind-address",
    "cert-dir",
    "client-ca-file",
    "disable-admission-plugins",
    "etcd-servers",
    "secure-port",
    "service-account-issuer",
    "service-account-key-file",
    "service-account-signing-key-file",
    "service-cluster-ip-range",
    "v",
];

/// Flags that may only say what Copepod does anyway.
const FIXED: [(&str, &str); 2] = [("allow-privileged", "true"), ("authorization-mode", "RBAC")];

pub struct EnvtestFlags(BTreeMap<String, String>);

pub struct EnvtestSettings {
    pub address: SocketAddr,
    /// Has `apiserver.crt` and `apiserver.key`.
    pub certificates: PathBuf,
    pub client_ca: PathBuf,
    pub network: ClusterNetwork,
    pub admits_service_accounts: bool,
}

impl EnvtestFlags {
    pub fn parse(arguments: &[String]) -> FixtureResult<EnvtestFlags> {
        let mut flags = BTreeMap::<String, String>::new();
        for argument in arguments {
            let flag = argument.strip_prefix("--").ok_or_else(|| format!("expected --NAME=VALUE, not {argument:?}"))?;
            let (name, value) = flag.split_once('=').unwrap_or((flag, "true"));
            flags.entry(name.to_owned()).and_modify(|all| *all = format!("{all},{value}")).or_insert(value.to_owned());
        }
        Ok(EnvtestFlags(flags))
    }

    fn required(&self, name: &str) -> FixtureResult<&str> {
        Ok(self.0.get(name).ok_or_else(|| format!("--{name} is required"))?)
    }

    /// Where to report health, if these are the flags of `etcd`.
    pub fn etcd_address(&self) -> FixtureResult<Option<SocketAddr>> {
        let Some(url) = self.0.get("listen-client-urls") else { return Ok(None) };
        Ok(Some(url.trim_start_matches("http://").parse().map_err(|error| format!("--listen-client-urls: {error}"))?))
    }

    /// A suite that asks for other behaviour must not pass without it, so unknown flags are errors.
    pub fn server_settings(&self) -> FixtureResult<EnvtestSettings> {
        let is_known = |(name, value): (&str, &str)| KNOWN.contains(&name) || FIXED.contains(&(name, value));
        if let Some((name, value)) = self.0.iter().find(|(name, value)| !is_known((name, value))) {
            return Err(format!("--{name}={value} is not supported").into());
        }
        let ip: IpAddr = self.required("bind-address")?.parse().map_err(|error| format!("--bind-address: {error}"))?;
        if !ip.is_loopback() {
            return Err("--bind-address must be a loopback address".into());
        }
        let port = self.required("secure-port")?.parse().map_err(|error| format!("--secure-port: {error}"))?;
        let admits_service_accounts = match self.0.get("disable-admission-plugins").map(String::as_str) {
            None | Some("") => true,
            Some("ServiceAccount") => false,
            Some(_) => return Err("--disable-admission-plugins supports only ServiceAccount".into()),
        };
        let services = (ClusterNetwork::SERVICES.to_owned(), self.required("service-cluster-ip-range")?.to_owned());
        Ok(EnvtestSettings {
            address: SocketAddr::new(ip, port),
            certificates: self.required("cert-dir")?.into(),
            client_ca: self.required("client-ca-file")?.into(),
            network: ClusterNetwork::of(&[services].into())?,
            admits_service_accounts,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(more: &str) -> FixtureResult<EnvtestSettings> {
        let usual = "--cert-dir=/c --client-ca-file=/c/ca --secure-port=7 --service-cluster-ip-range=10.0.0.0/24";
        let arguments: Vec<String> = usual.split(' ').chain(more.split(' ')).map(str::to_owned).collect();
        EnvtestFlags::parse(&arguments)?.server_settings()
    }

    #[test]
    fn what_the_server_would_not_do_is_refused() {
        let usual = settings("--bind-address=127.0.0.1 --disable-admission-plugins=ServiceAccount").unwrap();
        assert!(!usual.admits_service_accounts);
        assert_eq!(usual.address.to_string(), "127.0.0.1:7");
        for (flags, named) in [
            ("--bind-address=0.0.0.0", "loopback"),
            ("--bind-address=::1 --feature-gates=A=true", "--feature-gates"),
            ("--bind-address=::1 --authorization-mode=AlwaysAllow", "--authorization-mode"),
            ("--bind-address=::1 --disable-admission-plugins=Priority", "only ServiceAccount"),
        ] {
            assert!(settings(flags).err().unwrap().to_string().contains(named), "{flags}");
        }
    }
}

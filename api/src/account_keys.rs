//! Names in the Secret with the keys that sign ServiceAccount tokens.

pub const SECRET_TYPE: &str = "copepod.io/service-account-keys";

/// The annotation with the issuer of new tokens, if that is not the API's name in the cluster.
pub const ISSUER: &str = "copepod.io/issuer";

/// How the name of an RSA key begins. Other names have no dot.
pub const RSA_PREFIX: &str = "rsa.";

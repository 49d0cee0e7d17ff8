//! The keys of `User::extra` that describe the credential with which a user authenticated.

/// The extra attribute of a user that identifies the credential. With it, an administrator can find everything that was
/// done with a stolen certificate or token.
pub const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";

/// Extra attributes of a certificate's user, which Revocations are matched against: the SHA-256 of the public key, and
/// the second from which the certificate is valid. They go with the user to the leader and into access reviews.
pub const CERTIFICATE_PUBLIC_KEY: &str = "copepod.io/public-key";
pub const CERTIFICATE_NOT_BEFORE: &str = "copepod.io/not-before";

/// The extra attribute with the uids of Revocations that were there before the certificate, whatever their times say.
pub const CERTIFICATE_ISSUED_AFTER: &str = "copepod.io/issued-after";

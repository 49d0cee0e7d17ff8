//! Why the image or a volume of a container is not there.

/// Why an image cannot be pulled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullFailureKind {
    /// The registry has no such repository, tag or digest.
    NotFound,
    /// The registry wants credentials, or refuses those that it got.
    AccessDenied,
    InvalidName,
    /// The node does not have the image, and the pull policy is `Never`.
    NeverPull,
    /// No address, no connection, no answer in time, or a server error.
    RegistryUnreachable,
    RateLimited,
    CertificateRefused,
    /// The registry answers a TLS handshake with plain HTTP.
    PlainHttpRegistry,
    WrongArchitecture,
    DiskFull,
    DamagedImage,
    /// Anything else, such as a kind that a later version has added.
    Other,
}

impl PullFailureKind {
    pub const ALL: [PullFailureKind; 12] = [
        PullFailureKind::NotFound,
        PullFailureKind::AccessDenied,
        PullFailureKind::InvalidName,
        PullFailureKind::NeverPull,
        PullFailureKind::RegistryUnreachable,
        PullFailureKind::RateLimited,
        PullFailureKind::CertificateRefused,
        PullFailureKind::PlainHttpRegistry,
        PullFailureKind::WrongArchitecture,
        PullFailureKind::DiskFull,
        PullFailureKind::DamagedImage,
        PullFailureKind::Other,
    ];

    /// The reason of the condition.
    pub fn reason(self) -> &'static str {
        match self {
            PullFailureKind::NotFound => "ImageNotFound",
            PullFailureKind::AccessDenied => "AccessDenied",
            PullFailureKind::InvalidName => "InvalidImageName",
            PullFailureKind::NeverPull => "ImageNotPresent",
            PullFailureKind::RegistryUnreachable => "RegistryUnreachable",
            PullFailureKind::RateLimited => "RateLimited",
            PullFailureKind::CertificateRefused => "CertificateRefused",
            PullFailureKind::PlainHttpRegistry => "PlainHTTPRegistry",
            PullFailureKind::WrongArchitecture => "WrongArchitecture",
            PullFailureKind::DiskFull => "DiskFull",
            PullFailureKind::DamagedImage => "DamagedImage",
            PullFailureKind::Other => "PullFailed",
        }
    }

    pub fn from_reason(reason: &str) -> PullFailureKind {
        PullFailureKind::ALL.into_iter().find(|kind| kind.reason() == reason).unwrap_or(PullFailureKind::Other)
    }

    /// The reason with which a kubelet's container would wait.
    pub fn waiting_reason(self) -> &'static str {
        match self {
            PullFailureKind::InvalidName => "InvalidImageName",
            PullFailureKind::NeverPull => "ErrImageNeverPull",
            _ => "ErrImagePull",
        }
    }

    /// Whether the pod asks for an image that it cannot have. The other kinds are faults of a registry or of one node.
    pub fn is_fault_of_pod(self) -> bool {
        use PullFailureKind::{AccessDenied, InvalidName, NeverPull, NotFound};
        matches!(self, NotFound | AccessDenied | InvalidName | NeverPull)
    }

    /// Returns whether a later attempt may succeed without anybody changing a setting or the image.
    pub fn may_be_temporary(self) -> bool {
        use PullFailureKind::{DamagedImage, DiskFull, Other, RateLimited, RegistryUnreachable};
        matches!(self, RegistryUnreachable | RateLimited | DiskFull | DamagedImage | Other)
    }
}

/// Why a node cannot give a pod one of its volumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolumeFailureKind {
    /// The ConfigMap, Secret, PVC or image that the volume names does not exist.
    SourceNotFound,
    /// The directory of a local volume is gone.
    Lost,
    /// The PVC waits for `copepod restore`.
    AwaitsRestore,
    /// Another pod of the same workload writes to the volume, and is not about to exit.
    SecondWriter,
    Other,
}

impl VolumeFailureKind {
    /// The reason of the condition.
    pub fn reason(self) -> &'static str {
        match self {
            VolumeFailureKind::SourceNotFound => "SourceNotFound",
            VolumeFailureKind::Lost => "VolumeLost",
            VolumeFailureKind::AwaitsRestore => "AwaitsRestore",
            VolumeFailureKind::SecondWriter => "SecondWriter",
            VolumeFailureKind::Other => "FailedMount",
        }
    }

    pub fn from_reason(reason: &str) -> VolumeFailureKind {
        use VolumeFailureKind::{AwaitsRestore, Lost, Other, SecondWriter, SourceNotFound};
        [SourceNotFound, Lost, AwaitsRestore, SecondWriter]
            .into_iter()
            .find(|kind| kind.reason() == reason)
            .unwrap_or(Other)
    }
}

//! Small pure mechanisms that every part of Copepod needs, also those that know nothing of the API's objects.
//!
//! `copepod-api` re-exports them. They are a crate of their own so that the pod network, the gateway and the transport
//! are compiled without waiting for it.

mod backoff;
pub mod cidr;
mod collect_map;
mod error_chain;
mod fair_share;
mod hex;
mod histogram;
mod metrics_page;
pub mod percent_encoding;
mod request_counts;
mod shell_word;
mod short_lists;
mod text;
mod uuid;

pub use backoff::Backoff;
pub use collect_map::CollectMap;
pub use error_chain::{error_chain, with_causes};
pub use fair_share::{oldest_over_fair_shares, surplus_over_fair_shares};
pub use hex::hex;
pub use histogram::AtomicHistogram;
pub use metrics_page::{MetricsPage, SampleLabels};
pub use request_counts::{RESPONSE_SECONDS, RequestCounts, ResponseBuckets};
pub use shell_word::shell_word;
pub use short_lists::{join_first, keep_first};
pub use text::{InvalidText, decode_text, decode_text_lossy};
pub use uuid::uuid_v4;

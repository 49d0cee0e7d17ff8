//! The data types that all parts of Copepod share: objects, kinds, requests, transactions and plans.
//!
//! Everything here is a plain value. The crate uses no clock, random numbers, files, sockets or threads, so servers,
//! agents, the command line, simulations and tests can all use it.

pub mod account_keys;
pub mod acme;
pub mod address_pools;
pub mod apply;
pub mod audit;
pub mod autoscaling;
pub mod backups;
pub mod certificates;
pub mod cluster_generation;
pub mod cluster_level;
pub mod cluster_network;
pub mod compose;
pub mod config_copies;
pub mod csi;
pub mod decode;
pub mod drain;
pub mod earlier_releases;
pub mod encryption_status;
pub mod events;
pub mod exposition;
mod failure_kinds;
pub mod images;
pub mod ingress;
pub mod json;
pub mod json_text;
pub mod jsonpath;
pub mod kind;
pub mod log_search;
pub mod network_limits;
pub mod node;
pub mod object;
pub mod patch;
pub mod percent_encoding;
pub mod persistent_volumes;
pub mod pod;
pub mod port_claims;
pub mod projects;
pub mod pulled_images;
pub mod pushed_images;
pub mod quantity;
pub mod rebalancing;
pub mod reboots;
pub mod releases;
pub mod request;
pub mod reserved_ports;
pub mod resource;
pub mod resource_quota;
pub mod rollouts;
pub mod schema;
pub mod selector;
pub mod service_cidrs;
pub mod sign_in;
pub mod standby;
pub mod stops;
pub mod time;
pub mod transactions;
pub mod user_extras;
pub mod validation;
pub mod volume_copies;
pub mod volume_moves;
pub mod volume_operations;
pub mod volume_state;

pub use cluster_generation::{ClusterGeneration, GenerationRelation};
pub use cluster_level::ClusterLevel;
pub use cluster_network::ClusterNetwork;
pub use copepod_primitives::{
    AtomicHistogram, Backoff, MetricsPage, RequestCounts, SampleLabels, cidr, error_chain, oldest_over_fair_shares,
    surplus_over_fair_shares, with_causes,
};
pub use copepod_primitives::{CollectMap, RESPONSE_SECONDS, hex, join_first, keep_first, shell_word};
pub use json::stored_value;
pub use k8s_openapi;
pub use kind::{Kind, Scope, Subresource, SubresourceMode, group_version};
pub use node::resource_usage::UsageSource;
pub use object::facts::{NODE_LOST, NodeFacts, NodeReadiness, PodFacts, PodPhase};
pub use object::from_json::{FromJson, from_value_strictly};
pub use object::key::{Key, NamespacedName, Revision};
pub use object::metadata::Meta;
pub use object::packed_text::{CompressionDictionary, DictionaryPacker, ObjectText, PackOutcome};
pub use object::partial::PartialObject;
pub use object::string_map::StringMap;
pub use object::typed::{TypedObject, TypedResource};
pub use object::{EncodedObject, Object};
pub use quantity::Quantity;
pub use request::plan::Plan;
pub use request::refusal_cause::{REFUSAL_ANNOTATION, RefusalCause};
pub use request::status::{Status, StatusResult};
pub use request::txn::{Op, Precondition, Txn};
pub use request::{DeleteOptions, Patch, Request, RequestAction, RequestTarget, User, WriteOptions, WriteResponse};
pub use resource::Resource;
pub use schema::Schema;
pub use selector::{FieldSelector, LabelSelector};
pub use time::Timestamp;

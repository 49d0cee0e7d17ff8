//! Keeps the node from obeying the former servers of a cluster that was recovered or restored.

use copepod_api::{ClusterGeneration, ClusterLevel, GenerationRelation};
use copepod_binaries::running_build;
use copepod_cluster_client::{SealedGeneration, ServerDialer};
use tonic::metadata::MetadataMap;

const JOIN_AGAIN: &str = "If that server is the right one, delete identity/membership.json in the agent's data directory \
                          and start it with a new token; its volumes stay";

pub fn name_generation(dial: &dyn ServerDialer, request: &mut MetadataMap) {
    if let Some(Ok(known)) = dial.generation().map(|known| known.to_string().parse()) {
        request.insert(SealedGeneration::METADATA, known);
    }
}

/// Judges a server that has accepted a session. Without a generation, it could be a former server.
pub fn check_acceptance(dial: &dyn ServerDialer, response: &MetadataMap) -> Result<(), String> {
    if named_in(response).is_none() {
        return Err(format!(
            "the server is still joining its cluster, or it is older than {} and you must install Copepod {} on it",
            ClusterLevel::PREVIOUS_RELEASE,
            running_build().version
        ));
    }

    check_response(dial, response)
}

/// Checks and remembers the generation in a response, if there is one. An error says why the server is refused.
pub fn check_response(dial: &dyn ServerDialer, response: &MetadataMap) -> Result<(), String> {
    let Some(named) = named_in(response) else { return Ok(()) };
    if let Some(known) = dial.generation() {
        judge(&named.generation, &known.generation)?;
    }

    dial.keep_generation(named);
    Ok(())
}

fn named_in(response: &MetadataMap) -> Option<SealedGeneration> {
    response.get(SealedGeneration::METADATA)?.to_str().ok()?.parse().ok()
}

fn judge(named: &ClusterGeneration, known: &ClusterGeneration) -> Result<(), String> {
    match named.relation_to(known) {
        GenerationRelation::Same | GenerationRelation::Later => Ok(()),
        GenerationRelation::Earlier => {
            Err(format!("the server has the state from before the cluster was recovered or restored. {JOIN_AGAIN}"))
        }
        GenerationRelation::OtherCluster => Err(format!(
            "the server belongs to cluster {}, and this node to cluster {}. {JOIN_AGAIN}",
            named.cluster_id, known.cluster_id
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use copepod_cluster_client::ServerTlsStream;
    use tonic::transport::Channel;

    use super::*;

    /// A node that only remembers a generation.
    #[derive(Default)]
    struct Node(Mutex<Option<SealedGeneration>>);

    #[tonic::async_trait]
    impl ServerDialer for Node {
        fn servers(&self) -> Vec<String> {
            Vec::new()
        }

        fn learn(&self, _: &[String]) {}

        async fn dial(&self, _: &str) -> Result<Channel, String> {
            Err("no network".to_owned())
        }

        async fn open(&self, _: &str) -> Result<ServerTlsStream, String> {
            Err("no network".to_owned())
        }

        fn generation(&self) -> Option<SealedGeneration> {
            self.0.lock().unwrap().clone()
        }

        fn keep_generation(&self, generation: SealedGeneration) {
            *self.0.lock().unwrap() = Some(generation);
        }
    }

    #[test]
    fn a_node_follows_the_latest_generation_of_its_own_cluster() {
        let node = Node::default();
        let accept = |generation: &str| {
            let mut response = MetadataMap::new();
            response.insert(SealedGeneration::METADATA, format!("{generation} seal").parse().unwrap());
            check_acceptance(&node, &response)
        };

        for generation in ["ab.5", "ab.5", "ab.6"] {
            assert_eq!(accept(generation), Ok(()), "{generation}");
        }
        assert!(accept("ab.5").unwrap_err().contains("from before the cluster was recovered"));
        assert!(accept("cd.9").unwrap_err().contains("belongs to cluster cd, and this node to cluster ab"));
        assert_eq!(node.generation().unwrap().generation.to_string(), "ab.6");
    }

    #[test]
    fn only_a_refusal_may_come_without_a_generation() {
        let node = Node::default();

        assert_eq!(check_response(&node, &MetadataMap::new()), Ok(()));
        assert!(check_acceptance(&node, &MetadataMap::new()).unwrap_err().contains("install Copepod"));
    }
}

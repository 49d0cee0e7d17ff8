//! Reads what an agent sends in its session, answers it, and has its reports written to the store.

use std::time::Duration;

use copepod_api::{Backoff, Timestamp, User};
use copepod_identity::NODES_GROUP;
use copepod_proto::nodes::{FromNode, Heard, from_node, to_node};
use copepod_store::ClusterStore;
use futures::{Stream, StreamExt, future::OptionFuture};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::{
    NodeHub,
    health::{connection_loss, heartbeats},
    reports::{backlog::Backlog, submit::submit},
    sessions::hub::HubSession,
};

/// Before refused reports are written again. A webhook that refuses them may be down for long.
const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(30));

/// Reads the agent's messages until the session ends. Returns whether it ended because the machine does not answer.
/// Reports are written meanwhile, one transaction after the other, and after all reports of earlier sessions of the
/// node.
pub async fn read_session(
    store: &dyn ClusterStore,
    hub: &NodeHub,
    session: &HubSession,
    mut inbound: impl Stream<Item = Result<FromNode, Status>> + Unpin,
) -> bool {
    let user = user_of(&session.node);
    let mut backlog = Backlog::default();
    let mut n_beats = 0;
    let mut writing = None;
    let mut write_lock = None;
    let mut n_retries = 0;
    let mut retry_at: Option<Instant> = None;
    let is_lost = loop {
        if write_lock.is_some() && writing.is_none() && !backlog.is_empty() {
            let requests = backlog.take(&store.view(), &user, &session.node);
            writing = Some(Box::pin(submit(store, requests)));
        }
        let message = tokio::select! {
            message = inbound.next(), if !backlog.is_full() => match message {
                Some(Ok(message)) => message,
                Some(Err(status)) => break connection_loss::is_lost(&status),
                None => break false,
            },
            Some(is_written) = OptionFuture::from(writing.as_mut()) => {
                writing = None;
                backlog.settle(is_written);
                if !backlog.has_refused() {
                    n_retries = 0;
                } else if retry_at.is_none() {
                    n_retries += 1;
                    retry_at = Some(Instant::now() + RETRY.delay(n_retries));
                }
                continue;
            }
            Some(()) = OptionFuture::from(retry_at.map(sleep_until)) => {
                retry_at = None;
                backlog.retry();
                continue;
            }
            free = session.write_lock.clone().lock_owned(), if write_lock.is_none() => {
                write_lock = Some(free);
                continue;
            }
            () = wait_until_replaced(hub, session) => break false,
        };
        hub.beat(session);
        match message.message {
            Some(from_node::Message::Acknowledged(acknowledged)) => hub.acknowledge(session, acknowledged.revision),
            Some(from_node::Message::Statuses(batch)) => backlog.add(batch),
            Some(from_node::Message::Event(event)) => hub.news.add(user.clone(), event),
            Some(from_node::Message::Demand(report)) => hub.demand.add(&session.node, &report, Timestamp::now()),
            Some(from_node::Message::Heartbeat(mut beat)) => {
                if session.usage().apply_patch(&mut beat).is_err() {
                    tracing::warn!(node = %session.node, "a heartbeat has an invalid patch; ending the session");
                    break false;
                }

                let now = Timestamp::now();
                session.note_clock(beat.unix_milliseconds, now);
                session.usage().add(beat, now);
                if heartbeats::is_answered(n_beats, hub.heartbeat()) {
                    // An agent whose queue is full hears enough from this server.
                    let _ = session.try_send([to_node::Message::Heard(Heard {})]);
                }
                n_beats += 1;
            }
            Some(from_node::Message::Hello(_)) | None => (),
        }
    };
    // Reports from before the end still count. The transaction under way is waited for, because the node's next session
    // builds on it.
    if let Some(writing) = writing {
        writing.await;
    }
    if write_lock.is_none() && hub.is_current(session) {
        write_lock = Some(session.write_lock.clone().lock_owned().await);
    }
    while !backlog.is_empty() && hub.is_current(session) {
        submit(store, backlog.take(&store.view(), &user, &session.node)).await;
    }
    drop(write_lock);
    is_lost
}

/// Waits until another session of the node has begun, or this server has stopped leading.
async fn wait_until_replaced(hub: &NodeHub, session: &HubSession) {
    while hub.is_current(session) {
        session.ended.notified().await;
    }
}

pub(crate) fn user_of(node: &str) -> User {
    User { name: format!("{NODE_USER_PREFIX}{node}").into(), groups: [NODES_GROUP.into()].into(), ..User::default() }
}

pub const NODE_USER_PREFIX: &str = "system:node:";

#[cfg(test)]
pub mod tests {
    use std::sync::Arc;

    use copepod_api::{Request, Resource, Revision, WriteResponse};
    use copepod_proto::nodes::{Heartbeat, StatusBatch};
    use copepod_store::{CompactedError, Cursor, LeaderLocation, View, WatchEvent, cluster_store::BoxFuture};
    use tokio::sync::{Semaphore, mpsc};
    use tokio_stream::wrappers::UnboundedReceiverStream;

    use super::*;
    use crate::reports::backlog::tests::{report, view};

    /// Takes transactions, each of which waits for a permit. Without more permits to come, it refuses them.
    pub struct Busy {
        pub permits: Semaphore,
        pub taken: mpsc::UnboundedSender<usize>,
    }

    impl ClusterStore for Busy {
        fn view(&self) -> View {
            view(4)
        }

        fn linearizable_view(&self) -> BoxFuture<'_, Result<View, copepod_api::Status>> {
            Box::pin(async { Ok(self.view()) })
        }

        fn wait_for_revision(&self, _: Revision) -> BoxFuture<'_, Result<View, copepod_api::Status>> {
            self.linearizable_view()
        }

        fn submit(&self, requests: Vec<Request>) -> BoxFuture<'_, Result<Vec<WriteResponse>, copepod_api::Status>> {
            Box::pin(async move {
                let permit = self.permits.acquire().await;
                self.taken.send(requests.len()).unwrap();
                permit.map_err(|_| copepod_api::Status::unavailable("no leader"))?.forget();
                Ok(Vec::new())
            })
        }

        fn watch(&self, _: Option<Resource>, _: Revision) -> Box<dyn Cursor> {
            Box::new(Silent)
        }

        fn leader(&self) -> LeaderLocation {
            LeaderLocation::Here
        }
    }

    struct Silent;

    impl Cursor for Silent {
        fn next(&mut self) -> BoxFuture<'_, Result<Vec<WatchEvent>, CompactedError>> {
            Box::pin(std::future::pending())
        }

        fn position(&self) -> Revision {
            Revision::ZERO
        }
    }

    /// That a pod runs.
    fn status(number: usize) -> from_node::Message {
        from_node::Message::Statuses(StatusBatch { pods: vec![report(number, "Running")], ..StatusBatch::default() })
    }

    #[tokio::test]
    async fn an_agent_is_heard_and_answered_while_what_it_said_waits_to_be_written() {
        let (taken, mut transactions) = mpsc::unbounded_channel();
        let store = Busy { permits: Semaphore::new(0), taken };
        let hub = NodeHub::new();
        let (outbox, mut told) = mpsc::channel(8);
        let session: Arc<HubSession> = hub.open("n1", outbox);
        let (says, said) = mpsc::unbounded_channel();
        let say = move |message| says.send(Ok(FromNode { message: Some(message) })).unwrap();
        let listening = read_session(&store, &hub, &session, UnboundedReceiverStream::new(said));
        let talk = async {
            say(status(0));
            say(from_node::Message::Heartbeat(Heartbeat::default()));
            assert!(
                matches!(told.recv().await.as_deref(), Some([to_node::Message::Heard(_)])),
                "the first is under way"
            );
            (1..4).for_each(|number| say(status(number)));
            say(from_node::Message::Heartbeat(Heartbeat::default()));
            assert!(matches!(told.recv().await.as_deref(), Some([to_node::Message::Heard(_)])));
            store.permits.add_permits(1);
            assert_eq!(transactions.recv().await, Some(1));
            // It goes before the rest is written, and the rest is written all the same.
            drop(say);
            store.permits.add_permits(1);
            assert_eq!(transactions.recv().await, Some(3), "what waited is one transaction");
        };
        let (is_lost, ()) = tokio::join!(listening, talk);
        assert!(!is_lost && transactions.try_recv().is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_report_is_tried_again_without_a_word_of_the_agent() {
        let (taken, mut transactions) = mpsc::unbounded_channel();
        let store = Busy { permits: Semaphore::new(0), taken };
        store.permits.close();
        let hub = NodeHub::new();
        let (outbox, _told) = mpsc::channel(8);
        let session = hub.open("n1", outbox);
        let (says, said) = mpsc::unbounded_channel();
        let talk = async {
            says.send(Ok(FromNode { message: Some(status(0)) })).unwrap();
            for _ in 0..3 {
                assert_eq!(tokio::time::timeout(RETRY.max, transactions.recv()).await, Ok(Some(1)));
            }
            drop(says);
        };
        tokio::join!(read_session(&store, &hub, &session, UnboundedReceiverStream::new(said)), talk);
    }

    #[tokio::test]
    async fn what_a_session_says_is_written_after_what_the_one_before_it_said() {
        let (taken, mut transactions) = mpsc::unbounded_channel();
        let store = Busy { permits: Semaphore::new(0), taken };
        let hub = NodeHub::new();
        let open = || {
            let (outbox, told) = mpsc::channel(8);
            let (says, said) = mpsc::unbounded_channel();
            let say = move |message| says.send(Ok(FromNode { message: Some(message) })).unwrap();
            (hub.open("n1", outbox), told, say, UnboundedReceiverStream::new(said))
        };
        let beat = || from_node::Message::Heartbeat(Heartbeat::default());
        let (first, mut told, say, said) = open();
        let talk = async {
            say(status(0));
            say(beat());
            told.recv().await.unwrap();
            let (second, mut told, say, said) = open();
            let talk = async {
                for number in [1, 2] {
                    say(status(number));
                    say(beat());
                    told.recv().await.unwrap();
                }
                store.permits.add_permits(1);
                assert_eq!(transactions.recv().await, Some(1), "of the session that is over");
                store.permits.add_permits(1);
                assert_eq!(transactions.recv().await, Some(2), "what waited for that is together");
                drop(say);
            };
            tokio::join!(read_session(&store, &hub, &second, said), talk)
        };
        let (first, (second, ())) = tokio::join!(read_session(&store, &hub, &first, said), talk);
        assert!(!first && !second && transactions.try_recv().is_err());
    }
}

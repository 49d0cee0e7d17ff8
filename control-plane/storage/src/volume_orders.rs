//! Executes the orders of volume operations: speaks to nodes and repositories, and returns what they have answered.

mod connection;
mod control;
mod mirror;
mod node_calls;
mod relay;
mod restore;
mod round;

use std::{sync::Arc, time::Duration};

use copepod_archive::{DiskSpace, NodeGreeting, VolumeOperation, space_sum};
use copepod_base::task;
use copepod_volume_operations::{OrderAnswer, OrderFailure, VolumeOrder};
use tokio::sync::Semaphore;

pub(crate) use self::control::{OrderControl, RunningOrder};
use self::{
    control::{OrderResult, on_thread, panicked},
    node_calls::NodeCalls,
};
use crate::{saved_volumes::find_backups, volume_service::VolumeService};

/// How many nodes list their copies at once. Each takes a connection, and a thread that only waits.
const LISTS_AT_ONCE: usize = 32;

/// How long a list without sizes may take. The node reads one small file for each copy.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the search of a repository may delay a promotion.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct OrderExecutor {
    service: Arc<VolumeService>,
    lists: Semaphore,
    /// Lists with sizes walk over all files, and must not delay the others.
    sized_lists: Semaphore,
}

impl OrderExecutor {
    pub fn new(service: Arc<VolumeService>) -> OrderExecutor {
        OrderExecutor { service, lists: Semaphore::new(LISTS_AT_ONCE), sized_lists: Semaphore::new(LISTS_AT_ONCE) }
    }

    /// Executes an order. A panic fails only this order.
    pub async fn execute(&self, order: VolumeOrder, control: &OrderControl) -> OrderResult<OrderAnswer> {
        task::contain_async("volume order", "", self.dispatch(order, control)).await.map_err(|_| panicked())?
    }

    async fn dispatch(&self, order: VolumeOrder, control: &OrderControl) -> OrderResult<OrderAnswer> {
        let backups = &self.service.backups;
        let nodes = NodeCalls { backups, control };

        match order {
            VolumeOrder::List { node, sizes: true } => {
                let _turn = self.sized_lists.acquire().await;
                nodes.list(&node, true).await.map(OrderAnswer::Copies)
            }
            VolumeOrder::List { node, sizes: false } => {
                let _turn = self.lists.acquire().await;
                within(LIST_TIMEOUT, nodes.list(&node, false)).await.map(OrderAnswer::Copies)
            }
            VolumeOrder::Copy { node, order } => nodes.copy_order(&node, &order).await,
            VolumeOrder::Measure { node, handles } => {
                let mut total = DiskSpace::default();
                for handle in &handles {
                    total = space_sum(total, nodes.ask(&node, handle, VolumeOperation::Measure).await?);
                }
                Ok(OrderAnswer::Space(total))
            }
            VolumeOrder::Room { node } => nodes.ask(&node, "", VolumeOperation::Room).await.map(OrderAnswer::Space),
            VolumeOrder::ConfirmAbsent { node, handle } => {
                nodes.ask::<NodeGreeting>(&node, &handle, VolumeOperation::ConfirmAbsent).await?;
                Ok(OrderAnswer::Done)
            }
            VolumeOrder::PullImages { node, namespace, claims } => {
                nodes.pull_images(&node, &namespace, &claims).await.map(|()| OrderAnswer::Done)
            }
            VolumeOrder::Mirror { route, size } => {
                mirror::run(backups, route, size, control).await.map(|()| OrderAnswer::Done)
            }
            VolumeOrder::Round { route, members, is_first, is_last } => {
                round::run(&nodes, route, members, is_first, is_last).await.map(OrderAnswer::Round)
            }
            VolumeOrder::Restore(order) => restore::run(&self.service, order, control).await.map(OrderAnswer::Restored),
            VolumeOrder::FindBackups { schedule, id, groups } => {
                let backups = backups.clone();
                let search =
                    on_thread("backup search", move || find_backups(&backups, &schedule, id.as_deref(), &groups));
                within(SEARCH_TIMEOUT, search).await.map(OrderAnswer::Backups)
            }
        }
    }
}

async fn within<T>(limit: Duration, work: impl Future<Output = OrderResult<T>>) -> OrderResult<T> {
    tokio::time::timeout(limit, work).await.map_err(|_| OrderFailure::Interrupted("it is not responding".to_owned()))?
}

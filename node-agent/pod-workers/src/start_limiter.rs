//! Limits how many pods start at once.
//!
//! Starting a pod is mostly CPU time. If sixty pods start together, all of them are ready at the very end. If only a
//! few start at a time, half of them are ready after half of the time, and none later than before. So there are about
//! as many permits as processors, and pods that have begun to start take precedence over new ones.

use std::{
    collections::VecDeque,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use copepod_base::lock;
use tokio::sync::oneshot;

/// Permits in addition to one per processor, for work that waits for the kernel or the disk.
const BESIDE_PROCESSORS: usize = 2;

/// Work that takes longer waits for something other than a processor, such as a volume on another machine. It then
/// gives its permit back.
const HOLD_MAX: Duration = Duration::from_secs(1);

/// The order in which permits are given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartPriority {
    /// The pod has begun to start.
    Begun,
    New,
}

pub struct StartLimiter {
    inner: Mutex<Inner>,
}

struct Inner {
    free: usize,
    begun: VecDeque<oneshot::Sender<StartPermit>>,
    new: VecDeque<oneshot::Sender<StartPermit>>,
}

/// A permit, which is returned when it is dropped.
struct StartPermit(Arc<StartLimiter>);

impl StartLimiter {
    pub fn of_this_machine() -> Arc<StartLimiter> {
        StartLimiter::new(std::thread::available_parallelism().map_or(1, usize::from) + BESIDE_PROCESSORS)
    }

    /// Without a limit, for a runtime that has its own.
    pub fn wide() -> Arc<StartLimiter> {
        StartLimiter::new(usize::MAX)
    }

    fn new(passes: usize) -> Arc<StartLimiter> {
        Arc::new(StartLimiter {
            inner: Mutex::new(Inner { free: passes, begun: VecDeque::new(), new: VecDeque::new() }),
        })
    }

    /// Waits for a permit, and then does the work.
    pub async fn during<T>(self: &Arc<StartLimiter>, turn: StartPriority, work: impl Future<Output = T>) -> T {
        let pass = match self.enter(turn) {
            Ok(pass) => Some(pass),
            Err(given) => given.await.ok(),
        };
        let mut work = pin!(work);
        if let Ok(done) = tokio::time::timeout(HOLD_MAX, &mut work).await {
            return done;
        }
        drop(pass);
        work.await
    }

    /// A permit, or a receiver for one.
    fn enter(self: &Arc<StartLimiter>, turn: StartPriority) -> Result<StartPermit, oneshot::Receiver<StartPermit>> {
        let mut inner = lock(&self.inner);
        if inner.free > 0 {
            inner.free -= 1;
            return Ok(StartPermit(self.clone()));
        }
        let (give, given) = oneshot::channel();
        match turn {
            StartPriority::Begun => inner.begun.push_back(give),
            StartPriority::New => inner.new.push_back(give),
        }
        Err(given)
    }
}

impl Drop for StartPermit {
    fn drop(&mut self) {
        let next = {
            let mut inner = lock(&self.0.inner);
            let next = inner.begun.pop_front().or_else(|| inner.new.pop_front());
            if next.is_none() {
                inner.free += 1;
            }
            next
        };
        // If the receiver is gone, the permit is dropped here and goes to the next one.
        let _ = next.map(|next| next.send(StartPermit(self.0.clone())));
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    /// Work that reports its start and runs until it is told to end.
    fn work(
        gate: &Arc<StartLimiter>,
        turn: StartPriority,
        name: &'static str,
        said: &mpsc::UnboundedSender<&'static str>,
    ) -> oneshot::Sender<()> {
        let (end, ended) = oneshot::channel();
        let (gate, said) = (gate.clone(), said.clone());
        tokio::spawn(async move {
            gate.during(turn, async {
                let _ = said.send(name);
                let _ = ended.await;
            })
            .await;
        });
        end
    }

    #[tokio::test(start_paused = true)]
    async fn who_has_begun_goes_first_and_who_takes_long_keeps_nobody() {
        let gate = StartLimiter::new(1);
        let (said, mut heard) = mpsc::unbounded_channel();
        let first = work(&gate, StartPriority::New, "first", &said);
        assert_eq!(heard.recv().await, Some("first"));
        let new = work(&gate, StartPriority::New, "new", &said);
        tokio::task::yield_now().await;
        let begun = work(&gate, StartPriority::Begun, "begun", &said);
        tokio::task::yield_now().await;
        assert!(heard.try_recv().is_err(), "one at a time");
        first.send(()).unwrap();
        assert_eq!(heard.recv().await, Some("begun"));
        // It does not end by itself. The test's clock advances when all tasks wait.
        assert_eq!(heard.recv().await, Some("new"));
        drop((begun, new));
    }

    #[tokio::test]
    async fn a_pass_for_somebody_who_left_goes_to_the_next() {
        let gate = StartLimiter::new(1);
        let first = gate.enter(StartPriority::New).ok();
        let left = gate.enter(StartPriority::New).err();
        let next = gate.enter(StartPriority::New).err();
        drop(left);
        drop(first);
        assert!(next.unwrap().await.is_ok());
        assert_eq!(lock(&gate.inner).free, 1);
    }
}

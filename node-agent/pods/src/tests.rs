//! Lives of pods as stories. What happens is at the left margin, and the resulting actions are below it.

mod amounts;
mod beginning;
mod leaving;
mod life;
mod readiness;
mod restarts;
mod tasks;
mod variables;

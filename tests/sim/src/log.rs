//! Reader of the nodes' log, which is the only place where a node says why it closes a connection.

use std::cell::RefCell;
use std::fmt::Debug;

use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

thread_local! {
    /// Reasons that nobody has taken yet. A run stays on one thread.
    static REASONS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

/// Starts to read the log, unless this process has a reader already.
pub(crate) fn listen() {
    #[expect(clippy::let_underscore_must_use, reason = "an earlier run has set it")]
    let _ = tracing::subscriber::set_global_default(CloseReasonSubscriber);
}

/// Returns the reasons for closed connections since the last call.
pub(crate) fn take_close_reasons() -> Vec<String> {
    REASONS.take()
}

struct CloseReasonSubscriber;

impl Subscriber for CloseReasonSubscriber {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("weave_node")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::INFO)
    }

    fn event(&self, event: &Event<'_>) {
        let mut is_close = false;
        let mut reason = None;
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => is_close = format!("{value:?}") == "connection closed",
            "error" => reason = Some(format!("{value:?}")),
            _ => {}
        });

        if is_close {
            REASONS.with_borrow_mut(|reasons| reasons.extend(reason));
        }
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

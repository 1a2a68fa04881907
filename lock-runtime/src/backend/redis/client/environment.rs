//! [`Environment`]: what the connections of one manager have in common.

use std::sync::Arc;

use tokio::sync::watch;

use crate::backend::net::settings::BackendSettings;
use crate::background::runtime::RuntimeRef;

#[derive(Clone)]
pub(crate) struct Environment {
    pub(crate) settings: BackendSettings,
    /// Counts the events in which a server may have lost data.
    pub(crate) data_loss_epoch: Arc<watch::Sender<u64>>,
    pub(crate) background: RuntimeRef,
}

impl Environment {
    pub(crate) fn new(settings: BackendSettings) -> Self {
        Self {
            settings,
            data_loss_epoch: Arc::default(),
            background: RuntimeRef::default(),
        }
    }
}

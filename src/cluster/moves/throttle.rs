//! Limits how fast replicas are copied, to the setting `move_rate` and to what clients don't notice.

use std::sync::Arc;

use crate::cluster::settings::ClusterSettings;
use crate::meta::Setting;
use crate::replicas::{Local, Replicas};
use crate::transport::Transport;

/// Applies the rate at which replicas are copied to the transport.
#[derive(Debug)]
pub struct Throttle {
    replicas: Arc<Replicas>,
    settings: Arc<ClusterSettings>,
    transport: Arc<Transport>,
}

impl Throttle {
    pub(crate) fn new(
        local: &Local,
        settings: Arc<ClusterSettings>,
        transport: Arc<Transport>,
    ) -> Arc<Throttle> {
        Arc::new(Throttle { replicas: local.replicas.clone(), settings, transport })
    }

    /// Returns the rate at which this node may send replicas, in bytes per second.
    pub(crate) fn copy_rate(&self) -> u64 {
        match self.settings.setting(Setting::MoveRate) {
            0 => self.replicas.copy_rate.get(),
            limit => self.replicas.copy_rate.get_up_to(limit),
        }
    }

    /// Updates the rate. Called once a second.
    pub(crate) fn update_copy_rate(&self) {
        self.replicas.update_copy_rate(self.transport.take_snapshot_bytes());
        self.transport.set_snapshot_rates(self.copy_rate(), self.replicas.copy_rate.get());
    }
}

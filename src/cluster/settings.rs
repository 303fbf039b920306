//! Settings of the whole cluster, which can change while it is running. Group 0 stores their values, and the audit log
//! records their history.
//!
//! The first leader of group 0 seeds them from its configuration. After that, the values in the configuration have no
//! effect.

use std::sync::Arc;

use tokio::time::Instant;

use crate::cluster::options::BootstrapOptions;
use crate::meta::{Command, Setting, State};
use crate::proto::v1;
use crate::replicas::Local;
use crate::router::Router;
use crate::router::cluster_version::COMMIT_TIMEOUT;
use crate::view::ClusterView;

/// The settings of the cluster, and this node's configured values.
#[derive(Debug)]
pub struct ClusterSettings {
    view: Arc<ClusterView>,
    router: Arc<Router>,
    bootstrap: BootstrapOptions,
    weight: u32,
}

impl ClusterSettings {
    pub(crate) fn new(
        local: &Local,
        router: Arc<Router>,
        bootstrap: BootstrapOptions,
        weight: u32,
    ) -> Arc<ClusterSettings> {
        Arc::new(ClusterSettings { view: local.view.clone(), router, bootstrap, weight })
    }

    /// Returns the current value of a setting.
    pub(crate) fn setting(&self, setting: Setting) -> u64 {
        let value = self.view.cluster().and_then(|cluster| cluster.state.setting(setting));
        value.unwrap_or_else(|| self.configured(setting))
    }

    /// Returns the value in the configuration of this node.
    fn configured(&self, setting: Setting) -> u64 {
        let bootstrap = &self.bootstrap;
        match setting {
            Setting::Partitions => bootstrap.partitions.into(),
            Setting::Replicas => bootstrap.replicas.into(),
            _ => bootstrap.settings.get(&setting).copied().unwrap_or(0),
        }
    }

    /// Returns the current values of all settings.
    pub(crate) fn current_settings(&self) -> Vec<v1::Setting> {
        let show = |setting: Setting| v1::Setting {
            name: setting.name().into(),
            value: setting.show(self.setting(setting)),
        };
        Setting::ALL.map(show).into()
    }

    /// Initializes unset settings from this node's configuration. Called on the leader of group 0.
    pub(crate) async fn seed_settings(&self, state: &State) {
        for setting in Setting::ALL.into_iter().filter(|setting| state.setting(*setting).is_none()) {
            let seed = Command::ChangeSetting { setting, from: None, to: self.configured(setting) };
            if let Err(error) = self.router.metadata.change(&seed, Instant::now() + COMMIT_TIMEOUT).await {
                tracing::debug!(%error, setting = setting.name(), "failed to seed a setting, retrying");
            }
        }
    }

    /// Logs a warning for each setting in `[cluster]` that differs from the existing cluster's value.
    pub(crate) fn warn_of_ignored_settings(&self, state: &State) {
        let wanted = &self.bootstrap;

        if wanted.cluster_name != state.cluster_name {
            tracing::warn!(
                configured = wanted.cluster_name,
                actual = state.cluster_name,
                "cluster.name has no effect: the cluster exists already"
            );
        }
        let number = self.view.own_number();
        let weight = number.and_then(|number| state.weights.get(&number).copied());
        if let Some(actual) = weight.filter(|actual| *actual != self.weight) {
            tracing::warn!(
                configured = self.weight,
                actual,
                "weight has no effect: an operator has set another one; to change it, use rushkvctl cluster set weight \
                 NODE=VALUE"
            );
        }
        for setting in Setting::ALL {
            let (configured, name) = (self.configured(setting), setting.name());
            if let Some(actual) = state.setting(setting).filter(|actual| *actual != configured) {
                tracing::warn!(
                    configured = setting.show(configured),
                    actual = setting.show(actual),
                    "cluster.{name} has no effect: the cluster exists already; to change the value, use rushkvctl \
                     cluster set {name}=VALUE"
                );
            }
        }
    }
}

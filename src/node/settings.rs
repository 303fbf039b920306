//! Settings of the whole cluster, which can change while it is running. Group 0 stores their values, and the audit log
//! records their history.
//!
//! The first leader of group 0 seeds them from its configuration. After that, the values in the configuration have no
//! effect.

use tokio::time::{Instant, timeout};

use super::Node;
use super::cluster_version::{APPLY_TIMEOUT, COMMIT_TIMEOUT};
use crate::error::{Error, Reason, Result, excerpt};
use crate::meta::{Actor, Command, Setting, State};
use crate::proto::v1;

impl Node {
    /// Returns the current value of a setting.
    pub(super) fn setting(&self, setting: Setting) -> u64 {
        let value = self.cluster().and_then(|cluster| cluster.state.setting(setting));
        value.unwrap_or_else(|| self.configured(setting))
    }

    /// Returns the value in the configuration of this node.
    fn configured(&self, setting: Setting) -> u64 {
        let bootstrap = &self.options.bootstrap;
        match setting {
            Setting::Replicas => bootstrap.replicas.into(),
            _ => bootstrap.settings.get(&setting).copied().unwrap_or(0),
        }
    }

    /// Returns the current values of all settings.
    pub(super) fn current_settings(&self) -> Vec<v1::Setting> {
        let show = |setting: Setting| v1::Setting {
            name: setting.name().into(),
            value: setting.show(self.setting(setting)),
        };
        Setting::ALL.map(show).into()
    }

    /// Initializes unset settings from this node's configuration. Called on the leader of group 0.
    pub(super) async fn seed_settings(&self, state: &State) {
        for setting in Setting::ALL.into_iter().filter(|setting| state.setting(*setting).is_none()) {
            let seed = Command::ChangeSetting { setting, from: None, to: self.configured(setting) };
            if let Err(error) = self.change(&seed, Instant::now() + COMMIT_TIMEOUT).await {
                tracing::debug!(%error, setting = setting.name(), "failed to seed a setting, retrying");
            }
        }
    }

    /// Changes a setting on behalf of `by`, and records the change in the audit log.
    ///
    /// # Errors
    /// Returns [`Reason::InvalidArgument`] if there is no such setting, or the value is not valid.
    pub async fn change_setting(&self, name: &str, value: &str, by: &Actor, deadline: Instant) -> Result<()> {
        let _call = self.enter()?;
        let setting = Setting::ALL.into_iter().find(|setting| setting.name() == name).ok_or_else(|| {
            let known = Setting::ALL.map(Setting::name).join(", ");
            Error::new(
                Reason::InvalidArgument,
                format!("unknown setting \"{}\"; the settings are {known}", excerpt(name)),
            )
        })?;
        let to = setting.parse(value).map_err(|hint| {
            let value = excerpt(value);
            Error::new(Reason::InvalidArgument, format!("\"{value}\" is not a valid value of {name}; {hint}"))
        })?;
        loop {
            let needed = Command::ChangeSetting { setting, from: None, to }.needed_version();
            let state = self.cluster_at_version(needed, deadline).await?.state.clone();
            let from = state.setting(setting);
            // Without a value in group 0, each node uses the one in its configuration.
            let old = setting.show(from.unwrap_or_else(|| self.configured(setting)));
            let action = format!("cluster set {name}={} (was {old})", setting.show(to));
            let command = Command::ChangeSetting { setting, from, to };
            let result = self.change_audited(by, &action, command, deadline).await.map(drop);
            let is_refused = matches!(&result, Err(error) if error.reason == Reason::ClusterRefused);
            let is_changed = result.is_ok() && from != Some(to);
            // After a change, the next call to this node must see the new value. If the command was refused, this node
            // may not have applied an earlier change yet.
            let is_newer = (is_changed || is_refused)
                && timeout(APPLY_TIMEOUT, self.topology_changed(state.epoch)).await.is_ok();
            if !is_refused || !is_newer {
                return result;
            }
        }
    }

    /// Logs a warning for each setting in `[cluster]` that differs from the existing cluster's value.
    pub(super) fn warn_of_ignored_settings(&self, state: &State) {
        let wanted = &self.options.bootstrap;
        let partitions = state.partitions.len();
        if wanted.cluster_name != state.cluster_name {
            tracing::warn!(
                configured = wanted.cluster_name,
                actual = state.cluster_name,
                "cluster.name has no effect: the cluster exists already"
            );
        }
        if wanted.partitions as usize != partitions {
            tracing::warn!(
                configured = wanted.partitions,
                actual = partitions,
                "cluster.partitions has no effect: the cluster exists already"
            );
        }
        let number = self.local_member().map(|local_member| local_member.number());
        let weight = number.and_then(|number| state.weights.get(&number).copied());
        if let Some(actual) = weight.filter(|actual| *actual != self.options.weight) {
            tracing::warn!(
                configured = self.options.weight,
                actual,
                "weight has no effect: an operator has set another one; to change it, use rushkvctl plan set weight \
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

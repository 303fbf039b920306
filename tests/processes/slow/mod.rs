//! Tests that `make test` skips, like those in any other module named `slow`.

/// Turns each function into two tests, `NAME::on_fjall` and `NAME::on_sled`, which pass the name of the engine to it.
macro_rules! on_both_engines {
    ($($case:ident),* $(,)?) => {$(
        mod $case {
            #[tokio::test(flavor = "multi_thread")]
            async fn on_fjall() {
                super::$case("fjall").await;
            }

            #[tokio::test(flavor = "multi_thread")]
            async fn on_sled() {
                super::$case("sled").await;
            }
        }
    )*};
}

mod bootstrap;
mod changes;
mod churn;
mod client_routing;
mod decommission;
mod divergence;
mod forwarding;
mod hostile;
mod init;
mod member_faults;
mod outdated;
mod replacement;
mod restore;
mod second_cluster;
mod secured_cluster;
mod surroundings;
mod voters;

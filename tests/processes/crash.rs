//! Kills a node under load a few times. `crash_long.rs` does so a hundred times. `RUSHKV_KILLS` sets the number of
//! kills per engine.

use rushkv_testkit::kill::kill_repeatedly;

fn kills() -> u64 {
    std::env::var("RUSHKV_KILLS").map_or(6, |kills| kills.parse().expect("RUSHKV_KILLS is a number"))
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_under_load_on_fjall() {
    kill_repeatedly("fjall", kills(), false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_under_load_on_sled() {
    kill_repeatedly("sled", kills(), false).await;
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn killed_and_stopped_while_it_recovers_on_fjall() {
        kill_repeatedly("fjall", kills(), true).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn killed_and_stopped_while_it_recovers_on_sled() {
        kill_repeatedly("sled", kills(), true).await;
    }
}

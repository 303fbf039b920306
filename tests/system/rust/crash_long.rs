//! Kills a node under load a hundred times per engine, at random moments. In 25 more rounds, also stops the node while
//! it recovers. `RUSHKV_LONG_KILLS` sets the number of kills.

use rushkv_testkit::kill::kill_repeatedly;

fn kills() -> u64 {
    std::env::var("RUSHKV_LONG_KILLS")
        .map_or(100, |kills| kills.parse().expect("RUSHKV_LONG_KILLS is a number"))
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_under_load_on_fjall() {
    kill_repeatedly("fjall", kills(), false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_and_stopped_while_it_recovers_on_fjall() {
    kill_repeatedly("fjall", kills() / 4, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_under_load_on_sled() {
    kill_repeatedly("sled", kills(), false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_and_stopped_while_it_recovers_on_sled() {
    kill_repeatedly("sled", kills() / 4, true).await;
}

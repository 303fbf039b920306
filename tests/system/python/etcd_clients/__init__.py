"""Programs that need etcd, as the tests of the gateway run and use them."""

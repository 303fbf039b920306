package config

import "testing"

func TestLocalURLsAreThoseThatNameNoParticularMachine(t *testing.T) {
	for host, want := range map[string]bool{
		"localhost": true, "LocalHost.": true, "vault.localhost": true, "localhost.localdomain": true, "ip6-localhost": true,
		"127.0.1.1": true, "127.1": true, "[::1]": true, "[::ffff:127.0.0.1]": true, "0.0.0.0": true, "[::]": true,
		"10.0.0.1": false, "db1": false, "localhost.example.org": false, "[fd00::1]": false,
	} {
		if IsLocalURL("http://"+host+":2379") != want {
			t.Errorf("%s: want %v", host, want)
		}
	}
}

func TestClientsBeyondLoopbackHaveToLogInByDefault(t *testing.T) {
	for _, test := range []struct {
		config Config
		host   string
		want   bool
	}{
		{Config{}, "10.0.0.1", true},
		{Config{}, "0.0.0.0", true},
		{Config{}, "localhost", false},
		{Config{Insecure: true}, "10.0.0.1", false},
		{Config{Insecure: true, RequireLogin: true}, "localhost", true},
	} {
		if test.config.NeedsLogin(test.host) != test.want {
			t.Errorf("%+v", test)
		}
	}
}

package namespace

import (
	"testing"
	"time"
)

func TestOnlyASlowClusterHidesShortOutages(t *testing.T) {
	if ttl := (recentBeats{0, 3 * time.Second, 3 * time.Second}).serviceTTL(); ttl != minGap {
		t.Errorf("after two outages, the next one may last for %v", ttl)
	}
	if ttl := (recentBeats{2 * time.Second, 2 * time.Second, 2 * time.Second}).serviceTTL(); ttl <= 4*time.Second {
		t.Errorf("with calls of 2 s, the record lasts only for %v", ttl)
	}
}

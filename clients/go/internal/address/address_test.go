package address

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const digits = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"

func canonical(cluster Cluster) string {
	text := scheme
	if cluster.Token != "" {
		text += cluster.Token + "@"
	}
	text += strings.ReplaceAll(strings.Join(cluster.Addresses, ","), "%", "%25") + "/"
	if cluster.CAHash != nil {
		text += fmt.Sprintf("?ca=%x", cluster.CAHash)
	}
	return text
}

func TestURLsAreReadAsInTheVectorsForAllLibraries(t *testing.T) {
	vectors, err := os.ReadFile("../../../vectors/urls.txt")
	if err != nil {
		t.Fatal(err)
	}
	for _, line := range strings.Split(strings.TrimSpace(string(vectors)), "\n")[1:] {
		text, want, _ := strings.Cut(strings.ReplaceAll(line, "HEX", digits), " ")
		cluster, err := Parse(text)
		got := canonical(cluster)
		if err != nil {
			got = "invalid"
			if strings.Contains(err.Error(), digits[:8]) {
				t.Errorf("the error reveals the token: %v", err)
			}
		}
		if got != want {
			t.Errorf("%s is read as %s, want %s", text, got, want)
		}
	}
}

func TestAddressesAreReadAsInTheVectorsForAllPrograms(t *testing.T) {
	vectors, err := os.ReadFile("../../../vectors/forms.txt")
	if err != nil {
		t.Fatal(err)
	}
	rows := regexp.MustCompile(`(?m)^addresses "(.*)" (\S+)$`).FindAllStringSubmatch(string(vectors), -1)
	if len(rows) == 0 {
		t.Fatal("there are no vectors")
	}
	for _, row := range rows {
		cluster, err := Parse(strings.ReplaceAll(row[1], `\r`, "\r"))
		got := strings.Join(cluster.Addresses, ",")
		if err != nil {
			got = "invalid"
		}
		if got != row[2] {
			t.Errorf("%s is read as %s, want %s", row[1], got, row[2])
		}
	}
}

func TestAddressesWithoutAURLUseNoTLS(t *testing.T) {
	cluster, err := Parse("db1, [::1]:9000,:81,unix:/run/admin.sock")
	want := []string{"db1:8080", "[::1]:9000", "localhost:81", "unix:/run/admin.sock"}
	if err != nil || cluster.UsesTLS || !slices.Equal(cluster.Addresses, want) {
		t.Errorf("got %v, %v", cluster, err)
	}
	for _, text := range []string{"/run/admin.sock", `unix:/run/admin.sock"`, "http://"} {
		if _, err := Parse(text); err == nil {
			t.Errorf("%q was accepted", text)
		}
	}
}

// Package address reads the URL of a cluster, and the addresses of nodes.
package address

import (
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"strconv"
	"strings"

	"github.com/rushkv/rushkv/clients/go/input"
)

const (
	scheme      = "rushkv://"
	tokenPrefix = "rushkv-token-"
	// SocketPrefix starts the address of a Unix socket.
	SocketPrefix = "unix:/"

	defaultPort  = "8080"
	maxHostBytes = 253
	// MaxTokenBytes is the length of the longest token.
	MaxTokenBytes = 4096
)

var (
	hostName = regexp.MustCompile(`^(\w[\w-]{0,62}\.)*\w[\w-]{0,62}\.?$`)
	// No host name ends with a number, so such a host is a mistyped IPv4 address.
	endsWithNumber = regexp.MustCompile(`(^|\.)\d+\.?$`)
	onlyPort       = regexp.MustCompile(`^:\d+$`)
	finalPort      = regexp.MustCompile(`:\d+$`)
	httpScheme     = regexp.MustCompile(`^(?i:http)://`)
	secretDigits   = regexp.MustCompile(`[[:xdigit:]]{24,}`)
	userOfURL      = regexp.MustCompile(`(?s)^(\w+://)?.*@`)
	// These are the characters of RFC 6750, section 2.1.
	bearerToken = regexp.MustCompile(`^[\w.~+/=-]+$`)
)

// Cluster says how to connect to a cluster.
type Cluster struct {
	// Addresses have the form host:port or unix:/path.
	Addresses []string
	UsesTLS   bool
	// Token is empty if there is none.
	Token string
	// CAHash is the SHA-256 hash of the CA's public key, or nil.
	CAHash []byte
}

// Parse reads a URL, or addresses that are separated by commas. Its errors never contain a token.
func Parse(text string) (Cluster, error) {
	text = strings.TrimSpace(text)
	hasUser := strings.Contains(text, "@") && !strings.HasPrefix(text, SocketPrefix)
	if hasUser || strings.Contains(text, scheme) || strings.Contains(text, tokenPrefix) {
		return parseURL(text)
	}
	var cluster Cluster
	for _, part := range split(text) {
		address, err := parseAddress(part)
		if err != nil {
			return Cluster{}, err
		}
		cluster.Addresses = append(cluster.Addresses, address)
	}
	return cluster, nil
}

// split leaves out the empty parts of a list. Of an empty list, it returns one empty part, which is no valid address.
func split(list string) []string {
	var parts []string
	for part := range strings.SplitSeq(list, ",") {
		if part = strings.TrimSpace(part); part != "" {
			parts = append(parts, part)
		}
	}
	if parts == nil {
		return []string{""}
	}
	return parts
}

func parseAddress(text string) (string, error) {
	if IsSocket(text) {
		return text, input.CheckPath(strings.TrimPrefix(text, "unix:"))
	}
	address := strings.TrimSuffix(httpScheme.ReplaceAllString(text, ""), "/")
	if onlyPort.MatchString(address) {
		address = "localhost" + address
	}
	if host := finalPort.ReplaceAllString(address, ""); host != address && isIPv6(host) {
		return "", fmt.Errorf("%.64q may or may not end with a port; put the IPv6 address in brackets, as in [::1]:8080", Redact(text))
	}
	address, ok := Normalize(address)
	if !ok {
		return "", fmt.Errorf("%.64q is not an address; use host:port, unix:/path, or for TLS a URL that starts with %s", Redact(text), scheme)
	}
	return address, nil
}

func parseURL(text string) (Cluster, error) {
	invalid := func(problem string) (Cluster, error) {
		return Cluster{}, fmt.Errorf("the URL of the cluster %s; use %sTOKEN@HOST:PORT,HOST:PORT/?ca=HASH", problem, scheme)
	}
	rest, ok := strings.CutPrefix(text, scheme)
	if !ok {
		return invalid("does not start with " + scheme)
	}
	cluster := Cluster{UsesTLS: true}
	addresses, query, _ := strings.Cut(rest, "?")
	if query != "" {
		if cluster.CAHash, ok = decodeHex("ca=", query); !ok {
			return invalid("has an invalid CA hash")
		}
	}
	if token, after, ok := strings.Cut(addresses, "@"); ok {
		if CheckToken(token) != nil {
			return invalid("has an invalid token")
		}
		cluster.Token = token
		addresses = after
	}
	for _, part := range split(strings.TrimSuffix(addresses, "/")) {
		// In a URL, the % before an IPv6 zone is escaped (RFC 6874).
		address, ok := Normalize(strings.ReplaceAll(part, "%25", "%"))
		if !ok {
			return invalid("has an invalid address")
		}
		cluster.Addresses = append(cluster.Addresses, address)
	}
	return cluster, nil
}

// Redact hides whatever could be a token, because people paste tokens into any setting by mistake.
func Redact(text string) string {
	return secretDigits.ReplaceAllString(text, "***")
}

// HideUser hides the token in a URL, whatever its form.
func HideUser(url string) string {
	if IsSocket(url) {
		return url
	}
	return userOfURL.ReplaceAllString(url, "$1***@")
}

// CheckToken returns an error if the text can't be sent as a token. A cluster secret must not leave the machine.
func CheckToken(text string) error {
	if len(text) > MaxTokenBytes || !bearerToken.MatchString(text) || strings.HasPrefix(text, "rushkv-secret-1-") {
		return errors.New("the token is invalid; use only the word that rushkvctl user add prints as the token")
	}
	return nil
}

// decodeHex reads 256 bits after a prefix.
func decodeHex(prefix, text string) ([]byte, bool) {
	digits, ok := strings.CutPrefix(text, prefix)
	bits, err := hex.DecodeString(digits)
	return bits, ok && err == nil && len(bits) == 32
}

// IsSocket reports whether an address is that of a Unix socket.
func IsSocket(address string) bool {
	return strings.HasPrefix(address, SocketPrefix)
}

// Normalize converts an address, whose port is optional, to host:port.
func Normalize(text string) (address string, ok bool) {
	if isIPv6(text) {
		text = "[" + text + "]"
	}
	if !strings.Contains(text, ":") || strings.HasSuffix(text, "]") {
		text += ":" + defaultPort
	}
	host, portText, err := net.SplitHostPort(text)
	if err != nil || !isHost(host) || strings.HasPrefix(text, "[") != isIPv6(host) {
		return "", false
	}
	port, err := strconv.ParseUint(portText, 10, 16)
	if err != nil || port == 0 {
		return "", false
	}
	return net.JoinHostPort(host, strconv.FormatUint(port, 10)), true
}

func isIPv6(text string) bool {
	ip, err := netip.ParseAddr(text)
	return err == nil && ip.Is6()
}

func isHost(text string) bool {
	if _, err := netip.ParseAddr(text); err == nil {
		return true
	}
	return len(text) <= maxHostBytes && hostName.MatchString(text) && !endsWithNumber.MatchString(text)
}

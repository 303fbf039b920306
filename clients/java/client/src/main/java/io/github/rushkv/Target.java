package io.github.rushkv;

import io.github.rushkv.RushKVException.InvalidArgument;
import java.net.Inet4Address;
import java.net.Inet6Address;
import java.util.ArrayList;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.jspecify.annotations.Nullable;

/** A parsed URL, or a list of addresses. No error quotes the text, because a token can be in any part of it. */
record Target(
        List<Address> addresses,
        @Nullable String token,
        boolean isUrl,
        @Nullable String caHash) {
    private static final Pattern URL = Pattern.compile(
            "rushkv://(?:([^@]*)@)?([^/?@]*)/?(?:\\?(?:ca=([0-9a-f]{64}))?)?", Pattern.CASE_INSENSITIVE);
    private static final Pattern URL_PART = Pattern.compile("[/@]|rushkv-(token|secret)-");

    static Target parse(String text) {
        if (!URL_PART.matcher(text).find()) {
            return new Target(parseAddresses(text), null, false, null);
        }
        Matcher url = URL.matcher(text.strip());
        if (!url.matches()) {
            throw new InvalidArgument(
                    "the URL is invalid; use rushkv://TOKEN@HOST:PORT,HOST:PORT/?ca=HASH, or HOST:PORT without TLS");
        }
        String token = url.group(1) == null ? null : Credentials.checkToken(url.group(1));
        return new Target(parseAddresses(url.group(2)), token, true, url.group(3));
    }

    private static List<Address> parseAddresses(String list) {
        List<Address> addresses = new ArrayList<>();
        for (String text : list.split(",")) {
            if (text.isBlank()) {
                continue;
            }
            Address address = Address.parse(text.strip().replace("%25", "%"));
            if (address == null) {
                throw new InvalidArgument("address " + (addresses.size() + 1) + " is invalid; use HOST:PORT");
            }
            addresses.add(address);
        }
        if (addresses.isEmpty()) {
            throw new InvalidArgument("there is no address; use HOST:PORT, or the URL that rushkvctl user add prints");
        }
        return List.copyOf(addresses);
    }

    @Override
    public String toString() {
        return addresses.toString();
    }

    record Address(String host, int port) {
        private static final int DEFAULT_PORT = 8080;
        private static final Pattern FORM = Pattern.compile("(?:\\[(.+)]|([^:]+))(?::(\\d{1,9}))?");
        private static final Pattern NAME =
                Pattern.compile("(?!rushkv-(token|secret)-|[\\d.]+$)(\\w[\\w-]{0,62}\\.){0,126}\\w[\\w-]{0,62}\\.?");

        static @Nullable Address parse(String text) {
            if (isIpv6(text) && !text.startsWith("[")) {
                return new Address(text, DEFAULT_PORT);
            }
            Matcher parts = FORM.matcher(text);
            if (!parts.matches()) {
                return null;
            }
            boolean hasBrackets = parts.group(1) != null;
            String host = parts.group(hasBrackets ? 1 : 2);
            int port = parts.group(3) == null ? DEFAULT_PORT : Integer.parseInt(parts.group(3));
            boolean isValid = hasBrackets ? isIpv6(host) : NAME.matcher(host).matches() || isIpv4(host);
            return isValid && port > 0 && port < 65536 ? new Address(host, port) : null;
        }

        private static boolean isIpv4(String text) {
            try {
                return Inet4Address.ofLiteral(text).getHostAddress().equals(text);
            } catch (IllegalArgumentException _) {
                return false;
            }
        }

        private static boolean isIpv6(String text) {
            try {
                // The interface in a zone need not exist yet.
                Inet6Address.ofLiteral(text.replaceFirst("%\\w+$", ""));
                return true;
            } catch (IllegalArgumentException _) {
                return false;
            }
        }

        @Override
        public String toString() {
            return (host.contains(":") ? "[" + host + "]" : host) + ":" + port;
        }
    }
}

package example;

import io.github.rushkv.RushKV;
import jakarta.servlet.http.HttpSession;
import java.util.Map;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.bind.annotation.SessionAttribute;

/** Counts the visits of each user. Any number of these processes share the sessions and the counters. */
@SpringBootApplication
@RestController
public class Visits {
    private final RushKV kv;

    Visits(RushKV kv) {
        this.kv = kv;
    }

    public static void main(String[] arguments) {
        SpringApplication.run(Visits.class, arguments);
    }

    /** A real application would check a password, and change the session's id. */
    @PostMapping("/login")
    void login(@RequestParam String user, HttpSession session) {
        session.setAttribute("user", user);
    }

    @GetMapping("/")
    ResponseEntity<Map<String, Object>> visit(@SessionAttribute(required = false) String user) {
        if (user == null) {
            return ResponseEntity.status(401).build();
        }
        return ResponseEntity.ok(Map.of("user", user, "visits", kv.add("visits/" + user, 1)));
    }

    @PostMapping("/logout")
    void logout(HttpSession session) {
        session.invalidate();
    }
}

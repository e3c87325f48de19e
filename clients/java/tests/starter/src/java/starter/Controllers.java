package starter;

import java.util.concurrent.CompletableFuture;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Configuration;
import org.springframework.context.annotation.Import;
import org.springframework.http.ResponseEntity;
import org.springframework.security.crypto.password.PasswordEncoder;
import org.springframework.web.bind.annotation.CrossOrigin;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.bind.annotation.RestControllerAdvice;
import org.springframework.web.cors.CorsConfiguration;

/** The parts of the application that both web stacks share. */
@Configuration(proxyBeanMethods = false)
@Import(Exports.class)
class Controllers {
  static CorsConfiguration cors() {
    var configuration = new CorsConfiguration();
    configuration.addAllowedOrigin(WebTest.ORIGIN);
    return configuration;
  }

  /** Compares plain text, because bcrypt would take most of the tests' time. */
  @Bean
  PasswordEncoder passwordEncoder() {
    return new PasswordEncoder() {
      @Override
      public String encode(CharSequence password) {
        return password.toString();
      }

      @Override
      public boolean matches(CharSequence password, String encoded) {
        return encoded.contentEquals(password);
      }
    };
  }

  @RestController
  static class Pages {
    private final Exports exports;

    Pages(Exports exports) {
      this.exports = exports;
    }

    @GetMapping({"/api/items", "/open/filtered", "/open/same-origin"})
    String items() {
      return "items";
    }

    @CrossOrigin(WebTest.ORIGIN)
    @GetMapping("/open/annotated")
    String annotated() {
      return "items";
    }

    @GetMapping("/export/filter")
    String checkedByFilter() {
      return "6 rows";
    }

    @GetMapping("/export/plain")
    String plain(@RequestParam(required = false) String user) {
      return exports.export(user, 6);
    }

    @GetMapping("/export/future")
    CompletableFuture<String> future(@RequestParam String user) {
      return exports.exportLater(user, 6);
    }
  }

  @RestControllerAdvice
  static class CatchAll {
    @ExceptionHandler
    ResponseEntity<String> handle(RuntimeException error) {
      return ResponseEntity.internalServerError().body(error.toString());
    }
  }
}

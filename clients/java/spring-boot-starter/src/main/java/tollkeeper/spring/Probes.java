package tollkeeper.spring;

import java.util.HashSet;
import java.util.List;
import java.util.Set;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.core.env.Environment;
import org.springframework.util.ClassUtils;

/** The actuator's liveness and readiness probes. A 429 to a probe would restart a healthy pod. */
record Probes(Set<String> paths) {
  private static final String ACTUATOR =
      "org.springframework.boot.actuate.endpoint.annotation.Endpoint";

  /** Returns the exempt probes. The prefix is the path of the dispatcher servlet, or empty. */
  static Probes find(TollkeeperProperties properties, Environment environment, String prefix) {
    if (!properties.filter().exemptProbes()
        || !ClassUtils.isPresent(ACTUATOR, Probes.class.getClassLoader())) {
      return new Probes(Set.of());
    }
    Binder binder = Binder.get(environment);
    String base = text(binder, "management.endpoints.web.base-path", "/actuator");
    String health = text(binder, "management.endpoints.web.path-mapping.health", "health");
    Set<String> paths = new HashSet<>();
    for (String group : List.of("liveness", "readiness")) {
      paths.add(join(prefix, base, health, group));
      // The value is server:/PATH or management:/PATH.
      binder
          .bind("management.endpoint.health.group." + group + ".additional-path", String.class)
          .ifBound(value -> paths.add(join(prefix, value.substring(value.indexOf(':') + 1))));
    }
    if (binder
        .bind("management.endpoint.health.probes.add-additional-paths", Boolean.class)
        .orElse(false)) {
      paths.addAll(List.of(join(prefix, "livez"), join(prefix, "readyz")));
    }
    return new Probes(paths);
  }

  /** Compares the exact path, so that no other spelling can reach a handler without a check. */
  boolean contains(String method, String path) {
    return paths.contains(path) && (method.equals("GET") || method.equals("HEAD"));
  }

  private static String text(Binder binder, String name, String fallback) {
    return binder.bind(name, String.class).orElse(fallback);
  }

  private static String join(String... parts) {
    return ("/" + String.join("/", parts)).replaceAll("/+", "/");
  }
}
